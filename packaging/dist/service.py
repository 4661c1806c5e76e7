"""What a package and its systemd unit do when the server ends, and when the package is upgraded or removed."""

import glob
import os
import socket
import subprocess
from collections.abc import Callable

from common import PROGRAMS, run
from systems import DATA, Installation, in_root

SECOND = "http://127.0.0.1:12379"
SECOND_PEER = "http://127.0.0.1:12380"
# Files of a package, below /usr/share.
CONTENTS = ("man/man1/{}.1*", "bash-completion/completions/{}", "zsh/*/_{}", "fish/vendor_completions.d/{}.fish")
# By default, systemd gives up after so many starts in ten seconds.
START_LIMIT = 5


def shown(installed: Installation, name: str, unit: str = "etched") -> str:
    """A property of a unit."""
    assert installed.inside
    return installed.inside("systemctl", "show", "--value", f"--property={name}", unit)


def has_ended(installed: Installation) -> bool:
    """Whether the server has ended, and systemd does not wait to restart it."""
    return shown(installed, "ActiveState") in ("inactive", "failed")


def check_contents(installed: Installation) -> None:
    """Both programs have a manual page and completion."""
    for name in (pattern.format(program) for pattern in CONTENTS for program in PROGRAMS):
        assert glob.glob(f"{installed.data.removesuffix(DATA)}/usr/share/{name}"), f"the package has no {name}"


def check_restarts(installed: Installation, ctl: Callable[..., str], until: Callable[..., None]) -> None:
    """The unit restarts a server that was killed, and one that fails many times in a row."""
    inside = installed.inside
    assert inside
    for signal in ("KILL", "TERM"):
        others = ("0", shown(installed, "MainPID"))
        inside("systemctl", "kill", "--kill-who=main", f"--signal={signal}", "etched")
        until(f"a restart after {signal}", lambda others=others: shown(installed, "MainPID") not in others)
        until("an answer after that", lambda: "blue" in ctl("get", "color"))

    installed.stop()
    inside("systemctl", "reset-failed", "etched")
    with socket.create_server(("127.0.0.1", 2379)):
        installed.start()
        until("starts without the port", lambda: int(shown(installed, "NRestarts")) > START_LIMIT + 1)
    until("a start when the port is free", lambda: "blue" in ctl("get", "color"))


def check_package(installed: Installation, ctl: Callable[..., str], until: Callable[..., None]) -> None:
    """An upgrade restarts the server only if it runs, and keeps the settings. A removal stops it, and keeps the data."""
    settings, own = installed.data.removesuffix(DATA) + "etc/etched.env", "ETCD_MAX_TXN_OPS=200\n"
    with open(settings, "a", encoding="utf-8") as file:
        file.write(own)
    before = shown(installed, "MainPID")
    installed.upgrade()
    until("a restart after the upgrade", lambda: shown(installed, "MainPID") not in ("0", before))
    until("the value after the upgrade", lambda: "blue" in ctl("get", "color"))
    assert shown(installed, "UnitFileState") == "enabled", "the upgrade has disabled the service"
    with open(settings, encoding="utf-8") as file:
        assert own in file.read(), "the upgrade has replaced the settings"

    installed.stop()
    installed.upgrade()
    assert has_ended(installed), "the upgrade has started a server that was stopped"

    installed.start()
    until("a server before the removal", lambda: "blue" in ctl("get", "color"))
    installed.remove()
    assert has_ended(installed), "the server still runs after the removal"
    installed.install()
    assert has_ended(installed), "the installation has started the server"
    installed.start()
    until("the value after a new installation", lambda: "blue" in ctl("get", "color"))


def check_backup(installed: Installation, ctl: Callable[..., str], until: Callable[..., None]) -> None:
    """The backup's unit needs only its environment file. An upgrade restarts it, and a removal stops it."""
    inside, unit, place = installed.inside, "etched-backup", "/var/lib/etched-backup/store"
    assert inside
    assert shown(installed, "UnitFileState", unit) == "disabled", "the package has no backup unit, or has enabled it"
    with open(installed.data.removesuffix(DATA) + "etc/etched-backup.env", "w", encoding="utf-8") as file:
        file.write(f"BACKUP_PLACE={place}\nBACKUP_FLAGS=--piece-interval 2s\n")
    inside("systemctl", "enable", "--now", unit)
    ctl("put", "shape", "round")
    until("a write in the backup", lambda: "round" in inside("etchedutl", "backup", "history", "--from", place, "shape"))

    before = shown(installed, "MainPID", unit)
    installed.upgrade()
    until("a restart of the backup after the upgrade", lambda: shown(installed, "MainPID", unit) not in ("0", before))
    installed.remove()
    assert shown(installed, "MainPID", unit) == "0", "the backup still runs after the removal"
    installed.install()
    installed.start()
    until("a server after a new installation", lambda: "round" in ctl("get", "shape"))


def check_removed_member(installed: Installation, ctl: Callable[..., str], until: Callable[..., None]) -> None:
    """The unit does not restart a member that was removed from the cluster."""
    inside = installed.inside
    assert inside
    root = installed.data.removesuffix(DATA)
    ctl("member", "add", "second", f"--peer-urls={SECOND_PEER}")
    command = in_root(
        root, "/usr/bin/etched", "--name=second", "--data-dir=/opt/second", "--initial-cluster-state=existing",
        f"--initial-cluster=store-1=http://localhost:2380,second={SECOND_PEER}", f"--listen-client-urls={SECOND}",
        f"--advertise-client-urls={SECOND}", f"--listen-peer-urls={SECOND_PEER}",
        f"--initial-advertise-peer-urls={SECOND_PEER}")
    with open(os.path.join(root, "tmp", "second.log"), "wb") as log, subprocess.Popen(command, stderr=log) as second:
        try:
            at_second = ("--endpoints", SECOND)
            until("a second member", lambda: "blue" in ctl(*at_second, "get", "color"))
            first = next(line.split(",")[0] for line in ctl("member", "list").splitlines() if "store-1" in line)
            until("a removal", lambda: ctl(*at_second, "member", "remove", first))
            until("the end of the removed member", lambda: has_ended(installed))
            inside("sh", "-c", "systemctl start etched || true")
            until("its end after another start", lambda: has_ended(installed))
        finally:
            second.kill()


def check_move(installed: Installation, earlier: str, until: Callable[..., None]) -> None:
    """Beside the data of an earlier installation, the unit makes no empty store. It says how to move the data, and this works."""
    inside = installed.inside
    assert inside
    old = os.path.join(installed.data.removesuffix(DATA), "var", "lib", "etcd")
    os.mkdir(old)
    run("tar", "-xzf", earlier, "-C", old, "--strip-components=1")
    inside("systemctl", "reset-failed", "etched")
    installed.start()
    advice = "To use this data: "

    def advised() -> list[str]:
        lines = inside("journalctl", "--unit=etched", "--output=cat").splitlines()
        return [line.removeprefix(advice) for line in lines if line.startswith(advice)]

    until("the advice to move the data", advised)
    # Another attempt could come at a moment when the data is in neither place.
    until("the end of the attempts", lambda: has_ended(installed))
    assert shown(installed, "NRestarts") == "0", "systemd has tried again"
    inside("sh", "-c", advised()[0])
    inside("systemctl", "reset-failed", "etched")
