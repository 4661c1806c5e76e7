"""Applications that use etcd3, for the fault suite. ../../faults/applications_test.go describes the input and output.

The library takes one endpoint, and has no elections.
"""

import os
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

import etcd3

LEASE_SECONDS, WAITING_LEASE_SECONDS = 10, 600


@dataclass
class Application:
    """Each holding runs in a thread, and ends at its first exception."""

    name: str
    endpoint: str
    user: str
    password: str
    ca_file: str

    def report(self, holding: str, kind: str, detail: object = "") -> None:
        """Uses one write, so that threads do not mix their lines."""
        os.write(1, f"{self.name}\t{holding}\t{kind}\t{' '.join(str(detail).split())[:400]}\n".encode())

    def connect(self) -> Any:
        """Logs in, if the application has a password."""
        url = urlsplit(self.endpoint)
        client = etcd3.client(url.hostname, url.port, ca_cert=self.ca_file or None, user=self.user or None,
                              password=self.password or None, grpc_options=[("grpc.enable_http_proxy", 0)])
        if not self.ca_file:
            # grpcio rejects call credentials without TLS. The library also sends the token as metadata.
            client.call_credentials = client.watcher._credentials = None
        return client

    def hold(self, holding: str, work: Callable[[Any], None]) -> None:
        """Closes the client at the end, because its watch thread would call a dead member without a pause."""
        try:
            with self.connect() as client:
                work(client)
        except Exception as error:  # noqa: BLE001 (the test records whatever the application sees)
            self.report(holding, "end", repr(error))

    def calls(self, client: Any) -> None:
        """Each write is independent of the others."""
        while True:
            try:
                self.report("calls", "ok", client.put(f"calls/{self.name}", "").header.member_id)
            except Exception as error:  # noqa: BLE001 (the test records whatever the application sees)
                self.report("calls", "error", repr(error))
            time.sleep(1)

    def watch(self, client: Any) -> None:
        """Reports the version of each event."""
        events, _ = client.watch("election/pulse/leader")
        for event in events:
            self.report("watch", "ok", event.version)
        self.report("watch", "end", "the iterator has ended")

    def renew(self, holding: str, refresh: Callable[[], Any]) -> None:
        """The library leaves the renewals to its user."""
        while refresh()[0].TTL > 0:
            self.report(holding, "ok")
            time.sleep(1)
        self.report(holding, "end", "the lease has expired")

    def lease(self, client: Any) -> None:
        """Registers a key."""
        lease = client.lease(LEASE_SECONDS)
        client.put(f"leased/{self.name}", "", lease=lease)
        self.renew("lease", lease.refresh)

    def lock(self, client: Any) -> None:
        """Takes a free lock, and keeps it."""
        lock = client.lock(f"{self.name}/lock", ttl=LEASE_SECONDS)
        lock.acquire(timeout=None)
        self.renew("lock", lock.refresh)

    def waiter(self, client: Any) -> None:
        """A waiting lock writes no key, so only its watch shows that it has begun to wait."""
        add_watch = client.add_watch_callback

        def add_and_report(*args: Any, **options: Any) -> Any:
            watch_id = add_watch(*args, **options)
            self.report("waiter", "waiting")
            return watch_id

        client.add_watch_callback = add_and_report
        client.lock(f"{self.name}/waiter", ttl=WAITING_LEASE_SECONDS).acquire(timeout=None)
        self.report("waiter", "ok")


def main() -> None:
    """Starts an application for each line of the input."""
    os.write(1, b"started\n")
    for line in sys.stdin:
        command, *fields = line.rstrip("\n").split("\t")
        if command == "start":
            app = Application(*fields)
            for work in (app.calls, app.watch, app.lease, app.lock, app.waiter):
                threading.Thread(target=app.hold, args=(work.__name__, work), daemon=True).start()


if __name__ == "__main__":
    # The library's thread for watches ends with an exception when its client is closed.
    threading.excepthook = lambda _: None
    main()
