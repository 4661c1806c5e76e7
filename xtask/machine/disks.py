"""Power cuts. Each check runs on ext4, xfs and btrfs in one guest, which boots only once."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import build
from common import SERVER, Failure, expect
from guest import Guest
from load import Work, cut_under_load, shrink, small
from volume import DISK_MIB, KINDS, SETUP, Volume, empty_disk

NEEDS = ("cc",)


def files() -> list[Path]:
    """Builds what the checks need, and returns the files for the guest."""
    return [SERVER, build.freezer()]


@contextlib.contextmanager
def bench() -> Iterator[Guest]:
    """A guest without systemd that is switched off, and can be resumed."""
    guest = Guest(systemd=False, disks=[empty_disk(kind) for kind in KINDS])
    try:
        guest.boot()
        guest.sh(SETUP)
        guest.save()
        yield guest
    finally:
        guest.cut()


@contextlib.contextmanager
def new_volumes(guest: Guest, mib: int = DISK_MIB) -> Iterator[list[Volume]]:
    """An empty volume of each kind in the running guest. A failure gets the last lines of the servers' logs."""
    volumes = [Volume(guest, kind, mib) for kind in KINDS]
    try:
        guest.resume()
        for volume in volumes:
            volume.mount()
        yield volumes
    except Failure as failure:
        logs = guest.attempt("tail -n 6 /run/*.log | cut -c -600")[1]
        raise Failure(f"{failure}\n{logs}") from failure
    finally:
        guest.cut()


def start(volumes: Sequence[Volume], *flags: str) -> None:
    """Starts a single server on each volume, and writes to it."""
    for volume in volumes:
        volume.start(*flags)
        volume.ledger.write(volume.client())


def restore_power(volumes: Sequence[Volume]) -> None:
    """Starts the guest and its servers after a power cut."""
    volumes[0].guest.resume()
    for volume in volumes:
        volume.mount()
        volume.start()


def survive(volumes: Sequence[Volume], works: Sequence[Work], is_due: Callable[[Volume], bool], when: str) -> None:
    """After a power cut, each server must start with all that it has acknowledged."""
    cut_under_load(volumes, works, is_due)
    restore_power(volumes)
    for volume in volumes:
        volume.ledger.verify(volume.client(), f"on {volume.kind} by a power cut {when}")


def survive_rename(volumes: Sequence[Volume], works: Sequence[Work], name: str) -> None:
    """Cuts the power just before the servers rename a file, and then just after it."""
    for moment in ("before", "after"):
        volumes[0].guest.write(f"/run/freeze/{moment}-{name}", "")
        survive(volumes, works, Volume.is_frozen, f"{moment} the rename of {name}")


def after_writes(volumes: Sequence[Volume], count: int) -> Callable[[Volume], bool]:
    """A cut is due when a server has acknowledged so many further writes."""
    goals = {volume: len(volume.ledger) + count for volume in volumes}
    return lambda volume: len(volume.ledger) >= goals[volume]


def kept(volumes: Sequence[Volume], cuts: int) -> str:
    """The summary of a check with power cuts."""
    return f"{cuts} cuts have lost none of {sum(len(volume.ledger) for volume in volumes)} writes"


def power_control(guest: Guest) -> str:
    """Without syncs, a power cut must lose writes. Otherwise the other checks show nothing."""
    with new_volumes(guest) as volumes:
        start(volumes, "--unsafe-no-fsync")
        guest.sh("sync")
        cut_under_load(volumes, [small], after_writes(volumes, 50))
        restore_power(volumes)
        lost = {volume.kind: volume.ledger.lost(volume.client()) for volume in volumes}
        expect(all(lost.values()), f"a server without syncs has lost nothing: {lost}")
        return "writes lost without syncs: " + ", ".join(f"{count} on {kind}" for kind, count in lost.items())


def power_shrink(guest: Guest) -> str:
    """Power cuts while a smaller copy replaces the store's file."""
    with new_volumes(guest) as volumes:
        start(volumes)
        survive_rename(volumes, [small, shrink], "db.new")
        return kept(volumes, 2)


CHECKS = (power_control, power_shrink)
