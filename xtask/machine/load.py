"""Clients that keep servers busy until the power is cut."""

import os
import threading
from collections.abc import Callable, Sequence

from client import LARGE, Client, RequestError
from common import expect, wait_for
from volume import Volume

Workload = Callable[[Volume, Client], None]


def small(volume: Volume, client: Client) -> None:
    """A write that the ledger records."""
    volume.ledger.write(client, 1)


def large(volume: Volume, client: Client) -> None:
    """Fills the log quickly."""
    client.put("large", bytes(LARGE))
    small(volume, client)


def shrink(volume: Volume, client: Client) -> None:
    """Makes the store grow, and then shrink by a compaction and a defragmentation."""
    client.put("large", os.urandom(LARGE))
    small(volume, client)
    client.call("kv/compaction", revision=client.put("large", b""), physical=True)
    client.call("maintenance/defragment")


def cut_under_load(volumes: Sequence[Volume], workloads: Sequence[Workload], is_ready_for_cut: Callable[[Volume], bool]) -> None:
    """Repeats each workload on each volume, and cuts the power when all volumes are ready for it."""
    stop = threading.Event()
    errors: list[str] = []

    def repeat(workload: Workload, volume: Volume, client: Client) -> None:
        while not stop.is_set():
            try:
                workload(volume, client)
            except RequestError as error:
                # A request may time out on a busy host. Then it is not acknowledged, and does not count.
                if not stop.is_set() and "request timed out" not in str(error):
                    errors.append(f"{volume.kind}: {error}")
                    return

    jobs = [(workload, volume, volume.client()) for volume in volumes for workload in workloads]
    threads = [threading.Thread(target=repeat, args=job, daemon=True) for job in jobs]
    for thread in threads:
        thread.start()
    try:
        wait_for("the moment for the power cut", lambda: errors or all(map(is_ready_for_cut, volumes)), 0.5)
        expect(not errors, f"requests failed before the power cut: {errors}")
        volumes[0].guest.power_off()
    finally:
        stop.set()
        for thread, (_, _, client) in zip(threads, jobs, strict=True):
            while thread.is_alive():
                client.interrupt()
                thread.join(0.1)
