"""One QEMU guest with one emulated processor, and the network that it shares with this program.

    this program and its children, at HOST <── tap ──> the guest, at GUEST

The network namespace has no other link. So the guest has no route to the outside, and no other user of the host reaches
its shell. The guest has the files under test in /opt. What it writes to its root disk is gone when QEMU exits.
"""

import ctypes
import json
import os
import shlex
import shutil
import socket
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from common import BUILT, RUN, TIMEOUT, expect, run, wait_for, with_parent_death_signal

HOST, GUEST = "192.0.2.1", "192.0.2.2"
SHELL = (GUEST, 23)
CLONE_NEWNET = 0x40000000
# Most of these save time under emulation. With random addresses, QEMU would translate a program again at each start.
KERNEL = ("console=ttyS0 quiet mitigations=off nokaslr norandmaps no_timer_check tsc=reliable cryptomgr.notests "
          "init_on_alloc=0 apparmor=0")
STATUS = "the script has exited with "


def enter_network() -> None:
    """Moves this program into a new network namespace. It can download nothing after that."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    for command in ("link set lo up", "tuntap add guest mode tap", f"address add {HOST}/24 dev guest", "link set guest up"):
        run("ip", *command.split())


def pack(files: Sequence[Path]) -> None:
    """Makes the disk for /opt."""
    directory = RUN / "opt"
    directory.mkdir()
    for file in files:
        shutil.copy(file, directory)
    (RUN / "opt.img").unlink(missing_ok=True)
    run("mke2fs", "-q", "-t", "ext4", "-O", "^has_journal", "-d", directory, RUN / "opt.img", "4G")
    shutil.rmtree(directory)


class Guest:
    """The machine. Without systemd, its root disk is read-only. `disks` become /dev/vdc, /dev/vdd and so on."""

    def __init__(self, *, systemd: bool, disks: Sequence[Path] = ()) -> None:
        system = BUILT / "system"
        start = "access=rw first=/sbin/init" if systemd else "access=ro first=/usr/local/sbin/agent"
        root = f"{system}/root.img,{'snapshot' if systemd else 'readonly'}=on"
        self._command: list[str | Path] = [
            "qemu-system-x86_64", "-accel", "tcg", "-cpu", "Nehalem", "-m", "2048", "-nodefaults", "-display", "none",
            "-qmp", "stdio", "-chardev", "file,id=console,path=console.log,append=on", "-serial", "chardev:console",
            "-nic", "tap,ifname=guest,script=no,downscript=no,model=virtio-net-pci",
            "-kernel", system / "vmlinuz", "-initrd", system / "initrd", "-append", f"{KERNEL} {start}",
        ]
        for disk in (root, "opt.img,readonly=on", *disks):
            self._command += ["-drive", f"file={disk},format=raw,if=virtio,cache=unsafe"]
        self._qemu: subprocess.Popen[str] | None = None

    def boot(self, memory: int | None = None) -> None:
        """Starts the machine, and waits for its shell. `memory` is the descriptor of a file that `save` has written."""
        options, files = ((), ()) if memory is None else (("-incoming", f"fd:{memory}"), (memory,))
        self._qemu = subprocess.Popen(with_parent_death_signal(*self._command, *options), cwd=RUN,
                                      env=os.environ | {"TMPDIR": str(RUN)}, text=True,
                                      stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=files)
        self._qmp("qmp_capabilities")
        wait_for("the guest's shell", self._boot_id, 0.3)

    def reboot(self) -> None:
        """Lets systemd shut the machine down and start it again."""
        before = self._boot_id()
        self.sh("systemd-run --quiet --on-active=1 --timer-property=AccuracySec=1 systemctl reboot")
        wait_for("the reboot", lambda: self._boot_id() not in ("", before))

    def power_off(self) -> None:
        """Cuts the power. The guest's memory is lost, but no write that a virtual disk has taken."""
        if self._qemu:
            self._qemu.kill()
            self._qemu.communicate()
            self._qemu = None

    def save(self) -> None:
        """Saves the memory of a guest that has written to no disk, and switches it off."""
        self._qmp("migrate", uri="exec:cat >memory.img")
        wait_for("the memory to be saved", lambda: self._qmp("query-migrate")["status"] == "completed", 0.3)
        self.power_off()

    def resume(self) -> None:
        """Starts with the saved memory and the present disks. This has the effect of a boot, and is much faster."""
        with (RUN / "memory.img").open("rb") as memory:
            self.boot(memory.fileno())

    def try_sh(self, script: str, seconds: float = TIMEOUT) -> tuple[bool, str]:
        """Runs a script in bash up to its first failing command. Returns whether it has succeeded, and its output."""
        output = ""
        with socket.create_connection(SHELL, seconds) as connection, connection.makefile(errors="replace") as lines:
            connection.sendall(f"(set -e\n{script}\n) </dev/null 2>&1; echo {STATUS}$?; exit\n".encode())
            for line in lines:
                text, found, status = line.partition(STATUS)
                output += text
                if found:
                    return int(status) == 0, output.strip()
        raise ConnectionError(f"the guest's shell exited during `{script}`: {output}")

    def sh(self, script: str) -> str:
        """The output of a script that must succeed."""
        succeeded, output = self.try_sh(script)
        expect(succeeded, f"`{script}` failed in the guest:\n{output[-3000:]}")
        return output

    def write(self, path: str, text: str) -> None:
        """Writes a file in the guest."""
        self.sh(f"printf %s {shlex.quote(text)} >{path}")

    def _boot_id(self) -> str:
        """Returns the boot ID, or an empty string while the shell does not respond."""
        expect(self._qemu and self._qemu.poll() is None, "QEMU has exited")
        try:
            return self.try_sh("echo $(</proc/sys/kernel/random/boot_id)", 10)[1]
        except OSError:
            return ""

    def _qmp(self, command: str, **arguments: str) -> Any:
        """Sends a QMP command to QEMU, and returns the result."""
        assert self._qemu and self._qemu.stdin and self._qemu.stdout
        print(json.dumps({"execute": command, "arguments": arguments}), file=self._qemu.stdin, flush=True)
        for message in map(json.loads, self._qemu.stdout):
            expect("error" not in message, f"QEMU rejected {command}: {message}")
            if "return" in message:
                return message["return"]
        raise ConnectionError("QEMU has exited")
