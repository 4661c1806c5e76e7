"""The recipes of docs/CLIENTS.md run as they are printed, for a user who has only a prefix. Only the addresses differ."""

import os
import re
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import etcd3
import pytest
import trustme
from server import DEADLINE_SECONDS, KINDS, Server, binary, eventually

DOCS = Path(__file__).resolve().parents[2] / "docs"
ETCDCTL = Path(os.environ.get("ETCDCTL_BIN") or Path(binary("etcd")).with_name("etcdctl"))
CONNECT, WATCH, CALLBACK = "Connect to a secure cluster", "Watch a configuration key", "Watch with a callback"
LOCK, REGISTER = "Take a lock", "Register a service with a lease"
LANGUAGES = ("sh", "python")
SERVICE_KEY, SERVICE_ADDRESS = "/app/services/a", b"192.0.2.5:8080"
# An outage can cost a renewal its timeout, and the lease its TTL, before a recipe tries again.
PATIENCE_SECONDS = 3 * DEADLINE_SECONDS


def blocks(page: str) -> dict[tuple[str, str], str]:
    """The first code block for each heading and language."""
    found: dict[tuple[str, str], str] = {}
    for section in (DOCS / page).read_text(encoding="utf-8").split("\n## ")[1:]:
        for language, code in re.findall(r"```(\w+)\n(.*?)```", section, re.DOTALL):
            found.setdefault((section.split("\n")[0], language), code)
    return found


@dataclass
class Team:
    """A server with authentication, and a folder with the three files of the user `web`."""

    server: Server
    folder: Path
    # The first member in the recipes is down, and has this port.
    closed_port: int

    def root(self) -> etcd3.Etcd3Client:
        return etcd3.client(self.server.host, self.server.port, ca_cert=self.folder / "ca.crt", timeout=DEADLINE_SECONDS,
                            cert_cert=self.folder / "root.crt", cert_key=self.folder / "root.key")

    def shell(self, script: str, user: str) -> subprocess.CompletedProcess[str]:
        variables = {"ETCDCTL_ENDPOINTS": f"https://{self.server.host}:{self.server.port}", "ETCDCTL_CACERT": "ca.crt",
                     "ETCDCTL_CERT": f"{user}.crt", "ETCDCTL_KEY": f"{user}.key"}
        return subprocess.run(["sh", "-ec", script], cwd=self.folder, env=environment() | variables, check=False,
                              text=True, capture_output=True)

    def command(self, heading: str, language: str) -> list[str]:
        """The lines that connect, followed by a recipe."""
        page = blocks("CLIENTS.md")
        code = page[CONNECT, language] + page[heading, language]
        for number, port in enumerate((self.closed_port, self.server.port, self.server.port), 1):
            code = code.replace(f'("10.0.0.{number}", 2379)', repr((self.server.host, port)))
            code = code.replace(f"10.0.0.{number}:2379", f"{self.server.host}:{port}")
        assert "10.0." not in code
        return ["sh", "-ec", code] if language == "sh" else [sys.executable, "-uc", code]


def environment() -> dict[str, str]:
    return {"PATH": str(ETCDCTL.parent) + os.pathsep + os.environ["PATH"]}


@pytest.fixture(params=KINDS)
def team(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Team]:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.crt")
    for file, name in (("server", "server"), ("root", "root"), ("client", "web")):
        issued = authority.issue_cert("127.0.0.1", common_name=name)
        issued.cert_chain_pems[0].write_to_path(tmp_path / f"{file}.crt")
        issued.private_key_pem.write_to_path(tmp_path / f"{file}.key")
    server = Server(request.param, "--listen-client-urls=https://<client>", "--client-cert-auth",
                    f"--trusted-ca-file={tmp_path}/ca.crt", f"--cert-file={tmp_path}/server.crt", f"--key-file={tmp_path}/server.key")
    request.addfinalizer(server.close)
    with socket.socket() as closed:
        closed.bind((server.host, 0))
        made = Team(server, tmp_path, closed.getsockname()[1])
        add_user = re.findall(r"^etcdctl .*", blocks("CERTIFICATES.md")["Add a client", "sh"], re.MULTILINE)
        enable = ["etcdctl user add root --no-password", "etcdctl user grant-role root root", "etcdctl auth enable"]
        result = made.shell("\n".join(add_user + enable), "root")
        assert result.returncode == 0, result.stderr
        assert "permission denied" in made.shell("etcdctl get /locks/report", "client").stderr
        yield made


@contextmanager
def running(team: Team, heading: str, language: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(team.command(heading, language), cwd=team.folder, env=environment(), text=True, start_new_session=True,
                          stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as child:
        watchdog = threading.Timer(2 * PATIENCE_SECONDS, os.killpg, (child.pid, signal.SIGKILL))
        watchdog.start()
        try:
            yield child
        finally:
            watchdog.cancel()
            if child.returncode is None:
                os.killpg(child.pid, signal.SIGKILL)


def expect(child: subprocess.Popen[str], text: str) -> None:
    """Reads the output up to a line with this text."""
    output = ""
    for line in child.stdout or ():
        if text in line:
            return
        output += line
    pytest.fail(f"no {text!r} in\n{output}")


def test_each_recipe_is_short_and_has_a_test() -> None:
    # The tests of clusters run the Go client, and packaging/ has the tests of the fixtures.
    recipes = {key: code for key, code in blocks("CLIENTS.md").items() if key[0] not in (CONNECT, "Testing with etched")}
    tested = {(heading, language) for heading in (WATCH, LOCK, REGISTER) for language in LANGUAGES}
    assert set(recipes) == tested | {(CALLBACK, "python")}
    for key, code in recipes.items():
        assert code.count("\n") <= 10, key


def test_watch_recipes_miss_no_change(team: Team) -> None:
    for language in LANGUAGES:
        with running(team, WATCH, language) as child:
            expect(child, "green")
            expect(child, "blue")


def test_callback_recipe_gets_events_and_the_end_of_its_watch(team: Team) -> None:
    with running(team, CALLBACK, "python") as child:
        expect(child, "['red']")
        team.server.kill()
        expect(child, "the watch has ended")


def test_lock_recipes_take_and_release_the_lock(team: Team) -> None:
    for language in LANGUAGES:
        with running(team, LOCK, language) as child, team.root() as root:
            expect(child, "I have the lock")
            assert child.wait() == 0
            assert not list(root.get_prefix("/app/locks/"))


def await_registration(team: Team, revoked: int = 0) -> int:
    """Waits until the service's key has a lease other than the revoked one, and returns that lease."""
    def lease() -> int:
        try:
            with team.root() as root:
                value, meta = root.get(SERVICE_KEY)
        except etcd3.exceptions.ConnectionFailedError:
            return 0
        return meta.lease_id if value == SERVICE_ADDRESS and meta.lease_id != revoked else 0

    return eventually("a registration", lease, PATIENCE_SECONDS)


def revoke_and_await_registration(team: Team) -> None:
    lease = await_registration(team)
    # After an outage, the recipe may already have replaced this lease, but the server still knows it.
    with team.root() as root:
        root.revoke_lease(lease)
    await_registration(team, lease)


def test_python_registration_recipe_survives_a_lost_lease_and_an_outage(team: Team) -> None:
    with running(team, REGISTER, "python") as child:
        revoke_and_await_registration(team)
        team.server.kill()
        expect(child, "registering again: no member answers")
        team.server.start()
        revoke_and_await_registration(team)


def test_etcdctl_registration_recipe_survives_an_outage_longer_than_its_lease(team: Team) -> None:
    with running(team, REGISTER, "sh") as child:
        expect(child, "keepalived")
        team.server.kill()
        expect(child, "expired or revoked")
        expect(child, "registering again")
        team.server.start()
        expect(child, "keepalived")
        revoke_and_await_registration(team)
