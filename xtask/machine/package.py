"""The Debian package under systemd, used as docs/INSTALL.md says. The checks share one boot."""

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path

import build
from client import LARGE, Client, Ledger
from common import PATIENCE, ROOT, RUN, expect, run, until
from guest import GUEST, Guest

NEEDS = ("cargo", "go")
LISTEN = "ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379"
APT = "DEBIAN_FRONTEND=noninteractive apt-get --quiet --yes"
GROUP = "/sys/fs/cgroup/system.slice/etched.service"


def files() -> list[Path]:
    """Builds what the checks need, and returns the files for the guest."""
    build.benchmark()
    package = build.distributed("deb", "*_amd64.deb", "etched.deb")
    return [package, build.earlier_package(package), ROOT / "packaging/etched.env", ROOT / "packaging/etched.yaml"]


@contextlib.contextmanager
def bench() -> Iterator[Guest]:
    """A guest with systemd. Debian's etcd is installed, but does not run."""
    guest = Guest(systemd=True)
    try:
        guest.boot()
        yield guest
        (RUN / "package.log").write_text(guest.sh("journalctl --unit=etched --unit=etcd"))
    finally:
        guest.cut()


def shown(guest: Guest, name: str) -> str:
    """A property of the unit."""
    return guest.sh(f"systemctl show etched --value --property={name}")


def reset(guest: Guest, *settings: str) -> None:
    """Leaves the package installed and its server stopped, without data, and with these settings beside the default ones."""
    guest.sh(f"""test -e /usr/bin/etched || dpkg --install /opt/etched.deb
        systemctl stop etched
        rm -rf /var/lib/etched /var/lib/etcd/default
        printf '%s\\n' {' '.join(settings)} | cat /opt/etched.env - >/etc/etched.env""")


def started(guest: Guest, command: str = "systemctl start etched") -> Ledger:
    """Starts a server, and writes to it. It must serve as soon as systemd says that it has started."""
    guest.sh(command)
    ledger = Ledger()
    ledger.write(Client())
    return ledger


def install(guest: Guest) -> str:
    """The installation starts nothing. The server runs as its own user, and returns after a signal."""
    guest.sh(f"{APT} install /opt/etched.deb")
    state = shown(guest, "ActiveState"), shown(guest, "UnitFileState")
    expect(state == ("inactive", "disabled"), f"the new unit is {state}")
    guest.sh("systemctl enable --now etched; busybox wget -qO- http://127.0.0.1:2381/readyz")
    expect(not Client().serves(), "with the default settings, other machines reach the server")
    owner = guest.sh("stat --format='%U %a' /var/lib/etched/member")
    expect(owner == "etched 700", f"the data have the owner and mode {owner}")
    ledger = started(guest, f"echo {LISTEN} >>/etc/etched.env; systemctl restart etched")
    for signal in ("KILL", "TERM"):
        process = shown(guest, "MainPID")
        guest.sh(f"kill -{signal} {process}; while test -e /proc/{process}; do sleep 1; done")
        until(f"a restart after SIG{signal}", Client().serves)
        ledger.verify(Client(), f"after SIG{signal}")
    guest.sh("systemctl stop etched")
    expect(shown(guest, "ActiveState") == "inactive", "a stop counts as a failure")
    return "it returns after SIGKILL and SIGTERM"


def replace_etcd(guest: Guest) -> str:
    """The unit refuses to start empty beside etcd's data. Once moved, these outlast the purge of etcd's package."""
    reset(guest, LISTEN)
    guest.write("/etc/default/etcd", f"{LISTEN}\nETCD_ADVERTISE_CLIENT_URLS=http://{GUEST}:2379\n")
    try:
        ledger = started(guest, "systemctl start etcd")
        version = Client().call("maintenance/status")["version"]
    finally:
        guest.sh("systemctl disable --now etcd")
    expect(not guest.attempt("systemctl start etched")[0], "the server has started empty beside the data of etcd")
    guest.sh("journalctl --sync; journalctl | grep 'There is data in /var/lib/etcd/default/member'")
    expect(shown(guest, "ActiveState") == "failed", "systemd repeats the start while the data may be moving")
    guest.sh(f"""etchedutl migrate --check --data-dir /var/lib/etcd/default
        install -d -m 0700 /var/lib/etched
        mv /var/lib/etcd/default/member /var/lib/etched/
        chown -R etched:etched /var/lib/etched
        systemctl start etched
        {APT} purge etcd-server
        systemctl restart etched""")
    ledger.verify(Client(), "after the move")
    return f"it serves the data of etcd {version}"


def upgrade(guest: Guest) -> str:
    """An upgrade asks no question, keeps changed settings, and restarts the server under the new unit."""
    guest.sh("dpkg --purge etched; rm -rf /var/lib/etched; dpkg --install /opt/earlier.deb")
    ledger = started(guest, f"echo {LISTEN} >>/etc/etched.env; systemctl enable --now etched")
    before, process = guest.sh("etched --version"), shown(guest, "MainPID")
    guest.sh(f"{APT} install /opt/etched.deb")
    expect(shown(guest, "MainPID") not in ("0", process), "the upgrade has not restarted the server")
    expect(shown(guest, "UnitFileState") == "enabled", "the upgrade has disabled the unit")
    expect(shown(guest, "NeedDaemonReload") == "no", "systemd still has the earlier unit")
    ledger.verify(Client(), "after the upgrade")
    is_same = guest.sh("etched --version") == before
    return f"from the earlier unit and settings, with {'the same' if is_same else 'an earlier'} server"


def reboot(guest: Guest) -> str:
    """The server returns after a reboot, even if its address comes only after more starts than systemd allows by default."""
    late = "192.0.2.77"
    reset(guest, f"ETCD_LISTEN_CLIENT_URLS=http://{GUEST}:2379,http://{late}:2379")
    ledger = started(guest, f"ip address add {late} dev lo; systemctl enable --now etched")
    guest.reboot()
    until("six starts without the address", lambda: int(shown(guest, "NRestarts")) > 5, 3)
    guest.sh(f"ip address add {late} dev lo")
    until("the server after the reboot", Client().serves)
    ledger.verify(Client(), "after the reboot")
    return "it waits for its address"


def mlock(guest: Guest) -> str:
    """With ETCD_MEMORY_MLOCK, the server starts, and its memory is locked."""
    reset(guest, LISTEN, "ETCD_MEMORY_MLOCK=true")
    ledger = started(guest)
    for _ in range(10):
        Client().put("large", bytes(LARGE))
    ledger.verify(Client(), "with locked memory")
    sizes = dict(re.findall(r"(\w+): +(\d+) kB", guest.sh(f"cat /proc/{shown(guest, 'MainPID')}/smaps_rollup")))
    expect(int(sizes["Locked"]) >= int(sizes["Anonymous"]), f"not all memory is locked: {sizes}")
    return f"{int(sizes['Locked']) >> 10} MiB are locked"


def sample_yaml(guest: Guest) -> str:
    """The unchanged sample of a config file starts under the unit, on the unit's data."""
    reset(guest, LISTEN)
    started(guest)
    revision = Client().put("last", b"")
    guest.sh("cp /opt/etched.yaml /etc/; echo ETCD_CONFIG_FILE=/etc/etched.yaml >>/etc/etched.env; systemctl restart etched")
    expect(not Client().serves(), "the server does not use the addresses of the file")
    status = guest.sh("busybox wget -qO- --post-data={} http://127.0.0.1:2379/v3/maintenance/status")
    expect(f'"revision":"{revision}"' in status, f"the server is not at revision {revision}: {status}")
    return "it keeps the unit's data"


def flood(guest: Guest) -> str:
    """Clients send more at once than MemoryMax allows. The kernel must not kill the server."""
    puts = 400
    reset(guest, LISTEN)
    ledger = started(guest, "systemctl set-property --runtime etched MemoryMax=256M; systemctl start etched")
    expect(guest.sh(f"cat {GROUP}/memory.max") == str(256 << 20), "the limit has no effect")
    process, first = shown(guest, "MainPID"), Client().put("mark", b"")
    report = run("timeout", str(PATIENCE), build.benchmark(), f"--endpoints={GUEST}:2379", "--conns=200", f"--clients={puts}",
                 "put", f"--val-size={LARGE}", "--key-space-size=1000", f"--total={puts}")
    (RUN / "flood.log").write_text(report)
    expect(shown(guest, "MainPID") == process, f"the server was killed: {guest.sh('dmesg | tail -3')}")
    taken = Client().put("mark", b"") - first - 1
    expect(taken * LARGE > 256 << 20, f"the server has taken only {taken} of {puts} Puts:\n{report[-600:]}")
    ledger.verify(Client(), "after the flood")
    peak = int(guest.sh(f"grep VmHWM /proc/{process}/status").split()[1]) >> 10
    return f"{taken} of {puts} Puts of 1 MB are stored, with at most {peak} MiB resident"


# `install` needs a system without the package, and `flood` leaves its limit behind.
CHECKS = (install, replace_etcd, upgrade, reboot, mlock, sample_yaml, flood)
