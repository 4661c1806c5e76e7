"""Tests that use the fixture `etched`, as tests of other projects do."""

import json
from typing import Any
from urllib.request import ProxyHandler, build_opener

import pytest
from etched import Server, start

# In JSON, keys and values are in base64.
KEY, VALUE = "a2V5", "dmFsdWU="


def ask(server: Server, path: str, **question: str) -> Any:
    """The answer to a request of etcd's JSON API."""
    # A proxy of this machine cannot reach the server.
    direct = build_opener(ProxyHandler({}))
    with direct.open(f"{server.url}/v3/{path}", json.dumps(question).encode()) as answer:
        return json.load(answer)


@pytest.mark.parametrize("_", range(2))
def test_each_test_has_an_empty_server(etched: Server, _: int) -> None:
    assert "kvs" not in ask(etched, "kv/range", key=KEY)
    ask(etched, "kv/put", key=KEY, value=VALUE)
    [stored] = ask(etched, "kv/range", key=KEY)["kvs"]
    assert stored["value"] == VALUE


def test_the_server_tells_clients_its_real_port(etched: Server) -> None:
    [member] = ask(etched, "cluster/member/list")["members"]
    assert member["clientURLs"] == [etched.url]


def test_flags_reach_the_server_and_a_server_that_cannot_start_says_why() -> None:
    with start("--name=alice") as server:
        [member] = ask(server, "cluster/member/list")["members"]
    assert member["name"] == "alice"
    with pytest.raises(RuntimeError, match="no-such-flag"), start("--no-such-flag"):
        pass


def test_a_flag_that_would_hide_the_port_is_refused() -> None:
    with pytest.raises(ValueError, match="--log-level=error is not possible"), start("--log-level=error"):
        pass
