"""Clients that keep servers busy until the power is cut."""

import os
import threading
from collections.abc import Callable, Sequence

from client import LARGE, Client, Refused
from common import expect, until
from volume import Volume

Work = Callable[[Volume, Client], None]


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


def cut_under_load(volumes: Sequence[Volume], works: Sequence[Work], is_due: Callable[[Volume], bool]) -> None:
    """Repeats each work on each volume, and cuts the power when that is due for all volumes."""
    is_over = threading.Event()
    errors: list[str] = []

    def repeat(work: Work, volume: Volume, client: Client) -> None:
        while not is_over.is_set():
            try:
                work(volume, client)
            except Refused as error:
                # A request may time out on a busy host. Then it is not acknowledged, and does not count.
                if not is_over.is_set() and "request timed out" not in str(error):
                    errors.append(f"{volume.kind}: {error}")
                    return

    jobs = [(work, volume, volume.client()) for volume in volumes for work in works]
    threads = [threading.Thread(target=repeat, args=job, daemon=True) for job in jobs]
    for thread in threads:
        thread.start()
    try:
        until("the moment for the power cut", lambda: errors or all(map(is_due, volumes)), 0.5)
        expect(not errors, f"requests have failed before the power cut: {errors}")
        volumes[0].guest.cut()
    finally:
        is_over.set()
        for thread, (_, _, client) in zip(threads, jobs, strict=True):
            while thread.is_alive():
                client.interrupt()
                thread.join(0.1)
