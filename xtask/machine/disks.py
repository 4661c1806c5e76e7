"""Power cuts, bad sectors and full volumes. Each check runs on ext4, xfs and btrfs in one guest, which boots only once."""

import contextlib
import itertools
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import build
from client import LARGE, Client, RequestError, encoded, prefix_range
from common import RUN, SERVER, Failure, expect, running, wait_for
from guest import HOST, Guest
from load import Workload, cut_under_load, large, shrink, small
from volume import DISK_MIB, KINDS, SETUP, Volume, empty_disk

REQUIRED_PROGRAMS = ("cc",)
# xfs allows no smaller volume. Another file takes a part of it, because the emulated server writes slowly.
SMALL_MIB, RESERVED_MIB = 300, 128


def files() -> list[Path]:
    """Builds what the checks need, and returns the files for the guest."""
    return [SERVER, build.freeze_library()]


@contextlib.contextmanager
def fixture() -> Iterator[Guest]:
    """A guest without systemd that is switched off, and can be resumed."""
    guest = Guest(systemd=False, disks=[empty_disk(kind) for kind in KINDS])
    try:
        guest.boot()
        guest.sh(SETUP)
        guest.save()
        yield guest
    finally:
        guest.power_off()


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
        logs = guest.try_sh("tail -n 6 /run/*.log | cut -c -600")[1]
        raise Failure(f"{failure}\n{logs}") from failure
    finally:
        guest.power_off()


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


def check_power_cut(volumes: Sequence[Volume], workloads: Sequence[Workload], is_ready_for_cut: Callable[[Volume], bool],
                    when: str) -> None:
    """After a power cut, each server must start with all that it has acknowledged."""
    cut_under_load(volumes, workloads, is_ready_for_cut)
    restore_power(volumes)
    for volume in volumes:
        volume.ledger.verify(volume.client(), f"on {volume.kind} by a power cut {when}")


def check_power_cut_at_rename(volumes: Sequence[Volume], workloads: Sequence[Workload], name: str) -> None:
    """Cuts the power just before the servers rename a file, and then just after it."""
    for moment in ("before", "after"):
        volumes[0].guest.write(f"/run/freeze/{moment}-{name}", "")
        check_power_cut(volumes, workloads, Volume.is_frozen, f"{moment} the rename of {name}")


def after_writes(volumes: Sequence[Volume], count: int) -> Callable[[Volume], bool]:
    """Returns a condition that holds once a server has acknowledged `count` more writes."""
    goals = {volume: len(volume.ledger) + count for volume in volumes}
    return lambda volume: len(volume.ledger) >= goals[volume]


def power_cut_summary(volumes: Sequence[Volume], cuts: int) -> str:
    """The summary of a check with power cuts."""
    return f"{cuts} power cuts lost none of {sum(len(volume.ledger) for volume in volumes)} writes"


def power_control(guest: Guest) -> str:
    """Without syncs, a power cut must lose writes. Otherwise the other checks show nothing."""
    with new_volumes(guest) as volumes:
        start(volumes, "--unsafe-no-fsync")
        guest.sh("sync")
        cut_under_load(volumes, [small], after_writes(volumes, 50))
        restore_power(volumes)
        lost = {volume.kind: volume.ledger.count_lost(volume.client()) for volume in volumes}
        expect(all(lost.values()), f"a server without fsync lost no writes: {lost}")
        return "writes lost without fsync: " + ", ".join(f"{count} on {kind}" for kind, count in lost.items())


def power_load(guest: Guest) -> str:
    """Power cuts at any moment of writes, with and without compactions and defragmentations."""
    rounds = [[small] * 4, [small, small, small, shrink]]
    with new_volumes(guest) as volumes:
        start(volumes)
        for workloads in rounds:
            check_power_cut(volumes, workloads, after_writes(volumes, 150), "under load")
        return power_cut_summary(volumes, len(rounds))


def power_log_change(guest: Guest) -> str:
    """Power cuts while the log changes its file, and after the first writes to a new file."""
    with new_volumes(guest) as volumes:
        start(volumes)
        check_power_cut_at_rename(volumes, [large], "0.tmp")
        full = {volume: volume.last_log_file() for volume in volumes}
        for volume in volumes:
            while volume.last_log_file() == full[volume]:
                for _ in range(4):
                    large(volume, volume.client())
        check_power_cut(volumes, [small], after_writes(volumes, 5), "in a new log file")
        return power_cut_summary(volumes, 3)


def power_shrink(guest: Guest) -> str:
    """Power cuts while a smaller copy replaces the store's file."""
    with new_volumes(guest) as volumes:
        start(volumes)
        check_power_cut_at_rename(volumes, [small, shrink], "db.new")
        return power_cut_summary(volumes, 2)


@contextlib.contextmanager
def host_members(volume: Volume) -> Iterator[list[str]]:
    """Runs two members on the host, where they cost less. Gives the flags for the third one."""
    peers = {name: f"http://{HOST}:{port}" for name, port in (("first", 3101), ("second", 3102))}
    members = ",".join(f"{name}={url}" for name, url in (peers | {"guest": volume.peer_url}).items())
    flags = [f"--initial-cluster={members}", "--feature-gates=AutoJoin=true", "--election-timeout=2000"]
    with contextlib.ExitStack() as stack:
        for port, (name, peer) in enumerate(peers.items(), 3001):
            url = f"http://{HOST}:{port}"
            stack.callback(shutil.rmtree, RUN / f"{name}.etcd", ignore_errors=True)
            stack.enter_context(running(name, SERVER, f"--name={name}", f"--listen-client-urls={url}", *flags,
                                        f"--advertise-client-urls={url}", f"--listen-peer-urls={peer}",
                                        f"--initial-advertise-peer-urls={peer}"))
        yield flags


def bad_sectors(guest: Guest) -> str:
    """A member of three repairs itself after a sector of its store, and then one of its log, has become unreadable."""
    with new_volumes(guest) as volumes:
        for volume in volumes:
            with host_members(volume) as flags:
                start([volume], *flags)
                repair(volume, f"{volume.member}/snap/db", flags)
                repair(volume, volume.last_log_file(), flags)
                volume.stop()
    return "the database and the WAL were repaired on each file system"


def repair(volume: Volume, path: str, flags: list[str]) -> None:
    """Damages a file of a stopped member, which must set it aside and return with all data."""
    text = os.urandom(6).hex()
    # One of both copies is within a single block.
    volume.client().put(text, text.encode())
    volume.ledger.write(volume.client())
    volume.stop()
    volume.break_sectors(path, text)
    volume.start(*flags)
    wait_for(f"the repair of {path}", lambda: volume.guest.try_sh(f"ls {path}.damaged-*")[0] and volume.client().is_serving())
    volume.ledger.verify(volume.client(), f"after the repair of {path}")
    expect(value(volume.client(), text) == encoded(text), f"the key in the bad sector of {path} was lost")


def value(client: Client, key: str) -> str | None:
    """The encoded value of a key."""
    return client.call("kv/range", key=encoded(key)).get("kvs", [{}])[0].get("value")


def full_volume(guest: Guest) -> str:
    """A server fills its volume, and loses the power. Then "The disk is full" of docs/TROUBLESHOOTING.md must help."""
    content = os.urandom(LARGE)
    with new_volumes(guest, SMALL_MIB) as volumes:
        for volume in volumes:
            guest.sh(f"fallocate --length {RESERVED_MIB}M /run/{volume.kind}/other; sync")
        start(volumes)
        counts = {volume: fill(volume, content) for volume in volumes}
        guest.power_off()
        restore_power(volumes)
        for volume, count in counts.items():
            make_space(volume, content, count)
        return "writes resumed after " + ", ".join(f"{count} MB on {volume.kind}" for volume, count in counts.items())


def make_space(volume: Volume, content: bytes, count: int) -> None:
    """Deletes the values of `fill`, which must all be there. The server must then take writes again by itself."""
    client = volume.client()
    expect(value(client, f"fill/{count - 1}") == encoded(content), f"the last write on {volume.kind} was lost")
    response = client.call("kv/deleterange", **prefix_range("fill"))
    expect(int(response["deleted"]) >= count, f"{volume.kind} had {response['deleted']} of {count} large values")
    client.call("kv/compaction", revision=response["header"]["revision"], physical=True)
    wait_for(f"the alarm on {volume.kind} to be cleared", lambda: not client.call("maintenance/alarm").get("alarms"))
    volume.ledger.verify(client, f"on the full {volume.kind}")


def fill(volume: Volume, content: bytes) -> int:
    """Writes until the server refuses for lack of space, and returns how many values it has taken."""
    client, count = volume.client(), 0
    try:
        for count in itertools.count():
            client.put(f"fill/{count}", content)
    except RequestError as error:
        expect("database space exceeded" in str(error), f"after {count} MB on {volume.kind}: {error}")
    return count


CHECKS = (power_control, power_load, power_log_change, power_shrink, bad_sectors, full_volume)
