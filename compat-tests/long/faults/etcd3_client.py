"""Makes the calls of python_test.go with etcd3. Each command and each response is a line of JSON with an id.

    etcd3_client.py HOST:PORT TIMEOUT USER PASSWORD

With a TIMEOUT of 0, calls have no deadline. With an empty USER, the client does not log in.
"""

import json
import os
import queue
import sys
import threading
from typing import Any

import etcd3

OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1), ("grpc.max_reconnect_backoff_ms", 1000)]


def connect() -> Any:
    """A client with a connection of its own."""
    host, port = sys.argv[1].split(":")
    timeout, user, password = float(sys.argv[2]) or None, sys.argv[3] or None, sys.argv[4] or None
    client = etcd3.client(host, port, timeout=timeout, user=user, password=password, grpc_options=OPTIONS)
    # grpcio rejects call credentials without TLS. The library also sends the token as metadata, which is enough.
    client.call_credentials = client.watcher._credentials = None
    return client


def respond(command: dict[str, Any], **fields: Any) -> None:
    """Uses one write, so that threads do not mix their lines."""
    os.write(1, json.dumps({"id": command["id"], **fields}).encode() + b"\n")


def watch(command: dict[str, Any], inbox: queue.Queue[Any]) -> None:
    """Closes its client at the end, because the library would call a dead member without a pause."""
    with connect() as client:
        client.add_watch_callback(command["key"], inbox.put, start_revision=command["from"])
        for response in iter(inbox.get, None):
            if isinstance(response, Exception):
                raise response
            for event in response.events:
                respond(command, value=event.mod_revision, version=event.version)


def call(client: Any, command: dict[str, Any], inbox: queue.Queue[Any]) -> int:
    """Returns the number that the method of the same name returns in Go."""
    match command["do"]:
        case "put":
            client.put(command["key"], "")
        case "get":
            _, metadata = client.get(command["key"], serializable=command["serializable"])
            return int(metadata.mod_revision) if metadata else 0
        case "watch":
            watch(command, inbox)
        case "lock":
            lock = client.lock(command["name"], ttl=command["ttl"])
            if not lock.acquire(0):
                raise TimeoutError("the lock has a holder")
            return int(lock.lease.id)
        case "renew":
            (response,) = client.refresh_lease(command["lease"])
            return int(response.TTL)
    return 0


def main() -> None:
    """Runs each command in a thread."""
    client = connect()
    inboxes: dict[int, queue.Queue[Any]] = {}

    def call_with_login(command: dict[str, Any]) -> int:
        """A restarted member may have lost the token, and the library logs in only when it creates a client."""
        nonlocal client
        try:
            return call(client, command, inboxes[command["id"]])
        except Exception as error:
            if "invalid auth token" not in repr(error):
                raise
        client = connect()
        return call(client, command, inboxes[command["id"]])

    def run(command: dict[str, Any]) -> None:
        try:
            respond(command, done=True, value=call_with_login(command))
        except Exception as error:  # noqa: BLE001 (each exception is a failed call for the application)
            respond(command, done=True, error=repr(error)[:300])

    for command in map(json.loads, sys.stdin):
        inbox = inboxes.setdefault(command["id"], queue.Queue())
        if command["do"] == "cancel":
            inbox.put(None)
        else:
            threading.Thread(target=run, args=(command,), daemon=True).start()


if __name__ == "__main__":
    # The library's thread for watches ends with an exception when its client is closed.
    threading.excepthook = lambda _: None
    main()
