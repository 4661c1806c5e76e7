"""The Debian package under systemd, used as docs/INSTALL.md says. The checks share one boot."""

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path

import build
from client import LARGE, Client, Ledger
from common import ROOT, RUN, TIMEOUT, expect, run, wait_for
from guest import GUEST, Guest

REQUIRED_PROGRAMS = ("cargo", "go")
LISTEN = "ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379"
APT = "DEBIAN_FRONTEND=noninteractive apt-get --quiet --yes"
CGROUP = "/sys/fs/cgroup/system.slice/etched.service"


def files() -> list[Path]:
    """Builds what the checks need, and returns the files for the guest."""
    build.benchmark()
    package = build.dist_artifact("deb", "*_amd64.deb", "etched.deb")
    return [package, build.earlier_package(package), ROOT / "packaging/etched.env", ROOT / "packaging/etched.yaml"]


@contextlib.contextmanager
def fixture() -> Iterator[Guest]:
    """A guest with systemd. Debian's etcd is installed, but does not run."""
    guest = Guest(systemd=True)
    try:
        guest.boot()
        yield guest
        (RUN / "package.log").write_text(guest.sh("journalctl --unit=etched --unit=etcd"))
    finally:
        guest.power_off()


def unit_property(guest: Guest, name: str) -> str:
    """A property of the unit."""
    return guest.sh(f"systemctl show etched --value --property={name}")


def reset(guest: Guest, *settings: str) -> None:
    """Leaves the package installed and its server stopped, without data, and with these settings beside the default ones."""
    guest.sh(f"""test -e /usr/bin/etched || dpkg --install /opt/etched.deb
        systemctl stop etched
        rm -rf /var/lib/etched /var/lib/etcd/default
        printf '%s\\n' {' '.join(settings)} | cat /opt/etched.env - >/etc/etched.env""")


def start_and_write(guest: Guest, command: str = "systemctl start etched") -> Ledger:
    """Starts a server, and writes to it. It must serve as soon as systemd says that it has started."""
    guest.sh(command)
    ledger = Ledger()
    ledger.write(Client())
    return ledger


def install(guest: Guest) -> str:
    """The installation starts nothing. The server runs as its own user, and returns after a signal."""
    guest.sh(f"{APT} install /opt/etched.deb")
    state = unit_property(guest, "ActiveState"), unit_property(guest, "UnitFileState")
    expect(state == ("inactive", "disabled"), f"the new unit is {state}")
    guest.sh("systemctl enable --now etched; busybox wget -qO- http://127.0.0.1:2381/readyz")
    expect(not Client().is_serving(), "with the default settings, other machines can reach the server")
    owner = guest.sh("stat --format='%U %a' /var/lib/etched/member")
    expect(owner == "etched 700", f"the data directory has the owner and mode {owner}")
    ledger = start_and_write(guest, f"echo {LISTEN} >>/etc/etched.env; systemctl restart etched")
    for signal in ("KILL", "TERM"):
        pid = unit_property(guest, "MainPID")
        guest.sh(f"kill -{signal} {pid}; while test -e /proc/{pid}; do sleep 1; done")
        wait_for(f"a restart after SIG{signal}", Client().is_serving)
        ledger.verify(Client(), f"after SIG{signal}")
    guest.sh("systemctl stop etched")
    expect(unit_property(guest, "ActiveState") == "inactive", "the unit is not inactive after a stop")
    return "the server restarts after SIGKILL and SIGTERM"


def replace_etcd(guest: Guest) -> str:
    """The unit refuses to start empty beside etcd's data. Once moved, these outlast the purge of etcd's package."""
    reset(guest, LISTEN)
    guest.write("/etc/default/etcd", f"{LISTEN}\nETCD_ADVERTISE_CLIENT_URLS=http://{GUEST}:2379\n")
    try:
        ledger = start_and_write(guest, "systemctl start etcd")
        version = Client().call("maintenance/status")["version"]
    finally:
        guest.sh("systemctl disable --now etcd")
    expect(not guest.try_sh("systemctl start etched")[0], "the server started with an empty database although etcd's data exists")
    guest.sh("journalctl --sync; journalctl | grep 'There is data in /var/lib/etcd/default/member'")
    expect(unit_property(guest, "ActiveState") == "failed", "systemd keeps restarting the unit while the data may be migrating")
    guest.sh(f"""etchedutl migrate --check --data-dir /var/lib/etcd/default
        install -d -m 0700 /var/lib/etched
        mv /var/lib/etcd/default/member /var/lib/etched/
        chown -R etched:etched /var/lib/etched
        systemctl start etched
        {APT} purge etcd-server
        systemctl restart etched""")
    ledger.verify(Client(), "after the move")
    return f"the server serves the data of etcd {version}"


def upgrade(guest: Guest) -> str:
    """An upgrade asks no question, keeps changed settings, and restarts the server under the new unit."""
    guest.sh("dpkg --purge etched; rm -rf /var/lib/etched; dpkg --install /opt/earlier.deb")
    ledger = start_and_write(guest, f"echo {LISTEN} >>/etc/etched.env; systemctl enable --now etched")
    before, pid = guest.sh("etched --version"), unit_property(guest, "MainPID")
    guest.sh(f"{APT} install /opt/etched.deb")
    expect(unit_property(guest, "MainPID") not in ("0", pid), "the upgrade did not restart the server")
    expect(unit_property(guest, "UnitFileState") == "enabled", "the upgrade disabled the unit")
    expect(unit_property(guest, "NeedDaemonReload") == "no", "systemd did not reload the unit")
    ledger.verify(Client(), "after the upgrade")
    is_same = guest.sh("etched --version") == before
    return f"upgraded from the earlier unit and settings, with {'the same' if is_same else 'an earlier'} server"


def reboot(guest: Guest) -> str:
    """The server returns after a reboot, even if its address comes only after more starts than systemd allows by default."""
    late_address = "192.0.2.77"
    reset(guest, f"ETCD_LISTEN_CLIENT_URLS=http://{GUEST}:2379,http://{late_address}:2379")
    ledger = start_and_write(guest, f"ip address add {late_address} dev lo; systemctl enable --now etched")
    guest.reboot()
    wait_for("six starts without the address", lambda: int(unit_property(guest, "NRestarts")) > 5, 3)
    guest.sh(f"ip address add {late_address} dev lo")
    wait_for("the server after the reboot", Client().is_serving)
    ledger.verify(Client(), "after the reboot")
    return "the server waits for its address"


def mlock(guest: Guest) -> str:
    """With ETCD_MEMORY_MLOCK, the server starts, and its memory is locked."""
    reset(guest, LISTEN, "ETCD_MEMORY_MLOCK=true")
    ledger = start_and_write(guest)
    for _ in range(10):
        Client().put("large", bytes(LARGE))
    ledger.verify(Client(), "with locked memory")
    sizes = dict(re.findall(r"(\w+): +(\d+) kB", guest.sh(f"cat /proc/{unit_property(guest, 'MainPID')}/smaps_rollup")))
    expect(int(sizes["Locked"]) >= int(sizes["Anonymous"]), f"not all memory is locked: {sizes}")
    return f"{int(sizes['Locked']) >> 10} MiB are locked"


def sample_yaml(guest: Guest) -> str:
    """The unchanged sample of a config file starts under the unit, on the unit's data."""
    reset(guest, LISTEN)
    start_and_write(guest)
    revision = Client().put("last", b"")
    guest.sh("cp /opt/etched.yaml /etc/; echo ETCD_CONFIG_FILE=/etc/etched.yaml >>/etc/etched.env; systemctl restart etched")
    expect(not Client().is_serving(), "the server does not use the addresses of the file")
    status = guest.sh("busybox wget -qO- --post-data={} http://127.0.0.1:2379/v3/maintenance/status")
    expect(f'"revision":"{revision}"' in status, f"the server is not at revision {revision}: {status}")
    return "the server keeps the unit's data"


def flood(guest: Guest) -> str:
    """Clients send more at once than MemoryMax allows. The kernel must not kill the server."""
    puts = 400
    reset(guest, LISTEN)
    ledger = start_and_write(guest, "systemctl set-property --runtime etched MemoryMax=256M; systemctl start etched")
    expect(guest.sh(f"cat {CGROUP}/memory.max") == str(256 << 20), "the limit has no effect")
    pid, first = unit_property(guest, "MainPID"), Client().put("mark", b"")
    report = run("timeout", str(TIMEOUT), build.benchmark(), f"--endpoints={GUEST}:2379", "--conns=200", f"--clients={puts}",
                 "put", f"--val-size={LARGE}", "--key-space-size=1000", f"--total={puts}")
    (RUN / "flood.log").write_text(report)
    expect(unit_property(guest, "MainPID") == pid, f"the server was killed: {guest.sh('dmesg | tail -3')}")
    accepted = Client().put("mark", b"") - first - 1
    expect(accepted * LARGE > 256 << 20, f"the server accepted only {accepted} of {puts} Puts:\n{report[-600:]}")
    ledger.verify(Client(), "after the flood")
    peak = int(guest.sh(f"grep VmHWM /proc/{pid}/status").split()[1]) >> 10
    return f"{accepted} of {puts} Puts of 1 MB are stored, with at most {peak} MiB resident"


# `install` needs a system without the package, and `flood` leaves its limit behind.
CHECKS = (install, replace_etcd, upgrade, reboot, mlock, sample_yaml, flood)
