"""Does on each cluster what ../go/main.go does, with etcd3 for Python, which speaks gRPC by its core in C.

    client.py PREFIX CA CERTIFICATE KEY CLUSTER=URL,URL...
"""

import queue
import sys
import threading
import time
from collections.abc import Callable

import etcd3

LEASE_SECONDS = 5
DEADLINE_SECONDS = 30


def expect(what: str, found: object, expected: object) -> None:
    """Fails if another value was found than expected."""
    if found != expected:
        raise ValueError(f"{what}: {found!r}, not {expected!r}")


def put(client: etcd3.Etcd3Client, prefix: str) -> None:
    """Writes a key, and asks for the value before."""
    client.put(f"{prefix}/key", "old")
    answer = client.put(f"{prefix}/key", "value", prev_kv=True)
    expect("the value before", answer.prev_kv.value, b"old")


def get(client: etcd3.Etcd3Client, prefix: str) -> None:
    """Reads what `put` wrote."""
    expect("the value", client.get(f"{prefix}/key")[0], b"value")


def watch(client: etcd3.Etcd3Client, prefix: str) -> None:
    """Hears of a key that is written and deleted."""
    heard: queue.Queue = queue.Queue()
    number = client.add_watch_prefix_callback(f"{prefix}/watched", heard.put)
    client.put(f"{prefix}/watched/a", "1")
    client.delete(f"{prefix}/watched/a")
    events: list = []
    while len(events) < 2:
        answer = heard.get(timeout=DEADLINE_SECONDS)
        if isinstance(answer, Exception):
            raise answer
        events += answer.events
    expect("the events", [type(event).__name__ for event in events], ["PutEvent", "DeleteEvent"])
    client.cancel_watch(number)


def lease(client: etcd3.Etcd3Client, prefix: str) -> None:
    """Holds a key for longer than the lease would last without renewals, then revokes it."""
    held = client.lease(LEASE_SECONDS)
    client.put(f"{prefix}/leased", "", lease=held)
    began = time.monotonic()
    while time.monotonic() - began <= LEASE_SECONDS:
        expect("the time of a renewal", held.refresh()[0].TTL, LEASE_SECONDS)
        time.sleep(LEASE_SECONDS / 3)  # this client leaves the renewals to its user
    expect("a key that is kept", client.get(f"{prefix}/leased")[0], b"")
    held.revoke()
    expect("a key whose lease was revoked", client.get(f"{prefix}/leased")[0], None)


def lock(client: etcd3.Etcd3Client, prefix: str) -> None:
    """Two ask for one lock; the second gets it when the first has given it back."""
    first, second = client.lock(f"{prefix}/lock"), client.lock(f"{prefix}/lock")
    expect("a free lock is got", first.acquire(), True)
    expect("a lock that is held is got", second.acquire(timeout=0), False)
    first.release()
    expect("a lock that was given back is got", second.acquire(), True)
    second.release()


CASES: tuple[Callable[[etcd3.Etcd3Client, str], None], ...] = (put, get, watch, lease, lock)


def connect(urls: list[str], ca: str, certificate: str, key: str) -> etcd3.Etcd3Client:
    """One channel to all these addresses. gRPC's core then names them all in `:authority`."""
    addresses = [url.split("//")[1] for url in urls]
    host, port = ("ipv4:" + ",".join(addresses)).rsplit(":", 1)
    if urls[0].startswith("http:"):
        return etcd3.client(host, port, timeout=DEADLINE_SECONDS)
    # No certificate is for several addresses at once: each is compared with this name.
    options = [("grpc.ssl_target_name_override", "localhost")]
    return etcd3.client(host, port, ca, key, certificate, timeout=DEADLINE_SECONDS, grpc_options=options)


def use(cluster: str, client: etcd3.Etcd3Client, prefix: str) -> None:
    """Runs all cases on one cluster."""
    for case in CASES:
        result = "ok"
        try:
            case(client, prefix)
        except Exception as error:  # whatever it is, it is the result
            result = " ".join(repr(error).split())
        sys.stdout.write(f"{cluster}\t{case.__name__}\t{result}\n")  # at once, or threads mix their lines


def main() -> None:
    """Uses all clusters at once."""
    prefix, ca, certificate, key, *clusters = sys.argv[1:]
    threads = []
    for argument in clusters:
        cluster, urls = argument.split("=")
        client = connect(urls.split(","), ca, certificate, key)
        threads.append(threading.Thread(target=use, args=(cluster, client, prefix)))
        threads[-1].start()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    main()
