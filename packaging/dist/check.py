"""Installs what was made in empty systems, and does there what a new user does: `cargo xtask dist --check`.

    install ──> start ──> put, watch ──> restart ──> start on data of an earlier release ──> remove

The images are compared with those of the Containerfile, and the drop-in image runs the commands of other projects.
A package is also upgraded and removed while its server runs. All servers run in a network of their own, so that they
have the usual ports. They are asked from outside their system. Systems need root. A check that lacks a tool on this
machine is left out, and the reason is printed.
"""

import ctypes
import fcntl
import glob
import itertools
import os
import shutil
import socket
import struct
import subprocess
import tempfile
import time
from collections.abc import Callable

from common import BUILT, ROOT, LeftOut, Stage, fail, host_arch, read, run
from containerfile import compare
from emulated import emulated
from layouts import LAYOUTS
from replay import ETCD, replay_all
from service import (
    check_backup,
    check_contents,
    check_move,
    check_package,
    check_removed_member,
    check_restarts,
)
from systems import SYSTEMS, WAYS, Installation, system_for

CLIENT = os.path.join(ROOT, "target", "compat", "etcd", "etcdctl")
# Data that the first release wrote, with a key a.
EARLIER = os.path.join(ROOT, "compat-tests", "ctl", "testdata", "etched-0.1-format-2.tar.gz")
CLONE_NEWNS, CLONE_NEWNET = 0x00020000, 0x40000000


def run_all(made: list[tuple[Stage, str, str]], skipped: int) -> int:
    """Checks each file that was made; how many checks failed. `skipped` files could not be made here."""
    if os.getuid() != 0:
        for stage, name, _ in made:
            print(f"SKIP {name} for {stage.platform.arch}: [needs root]", flush=True)
        made, skipped = [], skipped + len(made)
    if not os.path.exists(CLIENT):
        run("go", "build", "-o", CLIENT, "go.etcd.io/etcd/etcdctl/v3", cwd=os.path.join(ROOT, "compat-tests"))
    replayed = [path for stage, name, path in made if name == "drop-in" and stage.platform.arch == host_arch()]
    if replayed and not os.path.exists(ETCD):
        run("go", "build", "-o", ETCD, "go.etcd.io/etcd/server/v3", cwd=os.path.join(ROOT, "compat-tests"))
    # There is no way to get a system any more when the network is separate.
    for stage, name, _ in made:
        if name in SYSTEMS:
            try:
                system_for(name if stage.platform.arch == host_arch() else "archive", stage)
            except LeftOut as reason:
                print(f"{name}: {reason}", flush=True)
    if made:
        check_texts(os.path.dirname(made[0][2]))
        separate()
    counts = {"passed": 0, "failed": 0, "skipped": skipped}
    for stage, name, path in made:
        counts[outcome(stage, name, path)] += 1
    for path in replayed:
        for result in replay_all(path):
            counts[result] += 1
    print(", ".join(f"{count} {word}" for word, count in counts.items()), flush=True)
    return counts["failed"]


def check_texts(folder: str) -> None:
    """The checksums are right, and the bill of materials tells nothing about this machine."""
    run("sha256sum", "--check", "--strict", "--quiet", "SHA256SUMS", cwd=folder)
    [bill] = glob.glob(os.path.join(folder, "*.cdx.json"))
    assert ROOT not in read(bill).decode(), f"{bill} has the path of this folder"


def outcome(stage: Stage, name: str, path: str) -> str:
    """Does one check, and prints how it went."""
    label = f"{name} for {stage.platform.arch}"
    folder = tempfile.mkdtemp(dir=BUILT)
    is_native, installed = stage.platform.arch == host_arch(), None
    try:
        if name in LAYOUTS:
            compare(name, stage, path, folder)
        installed = WAYS[name](stage, path, folder) if is_native else emulated(stage, name, path, folder)
        seconds = use(installed)
        print(f"ok   {label}: {seconds:.1f} s from the file to the first put", flush=True)
        return "passed"
    except LeftOut as reason:
        print(f"SKIP {label}: {reason}", flush=True)
        return "skipped"
    except (AssertionError, OSError, RuntimeError, subprocess.SubprocessError) as failure:
        print(f"FAIL {label}: {failure}", flush=True)
        if installed:
            print(f"     the server: {installed.last_words()}", flush=True)
        return "failed"
    finally:
        if installed:
            installed.end()
        shutil.rmtree(folder, ignore_errors=True)


def separate() -> None:
    """Gives this process mounts and a network of its own, whose only device is the loopback."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS | CLONE_NEWNET) != 0:
        fail(f"cannot make a network for the checks: {os.strerror(ctypes.get_errno())}")
    run("mount", "--make-rprivate", "/")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        request = struct.pack("16sh14x", b"lo", 0)
        flags = struct.unpack("16sh14x", fcntl.ioctl(control, 0x8913, request))[1]
        fcntl.ioctl(control, 0x8914, struct.pack("16sh14x", b"lo", flags | 1))


def ctl(*words: str) -> str:
    """What etcdctl prints."""
    done = subprocess.run((CLIENT, *words), check=False, text=True, capture_output=True)
    if done.returncode != 0:
        raise RuntimeError(f"etcdctl {' '.join(words)}: {done.stderr.strip()[-300:]}")
    return done.stdout


def until(wanted: str, look: Callable[[], object]) -> None:
    """Asks again and again, until the answer is true."""
    end, last = time.monotonic() + 60, "no"
    while time.monotonic() < end:
        try:
            if look():
                return
        except RuntimeError as failure:
            last = str(failure)
        time.sleep(0.02)
    raise RuntimeError(f"waited for {wanted} in vain: {last}")


def use(installed: Installation) -> float:
    """Does what a new user does; seconds from the installation to the first write."""
    installed.start()
    # A write that takes too long may still happen, so the watch below uses another key.
    until("the first write", lambda: ctl("--command-timeout=1s", "put", "greeting", "hello"))
    seconds = time.monotonic() - installed.began
    ctl("put", "color", "red")
    if installed.client:
        run(*installed.client, "endpoint", "health")
    with subprocess.Popen((CLIENT, "watch", "--rev=1", "color"), text=True, stdout=subprocess.PIPE) as watch:
        ctl("put", "color", "blue")
        seen = [line.strip() for line in itertools.islice(watch.stdout or (), 6)]
        watch.terminate()
    assert seen == ["PUT", "color", "red", "PUT", "color", "blue"], f"the watch saw {seen}"

    installed.stop()
    if installed.unprotected:
        refused = subprocess.run(installed.unprotected, check=False, text=True, capture_output=True, timeout=60)
        assert refused.returncode != 0 and "ALLOW_NONE_AUTHENTICATION" in refused.stderr, "the server did not refuse to start"
    installed.start()
    until("the value after a restart", lambda: "blue" in ctl("get", "color"))
    if installed.inside:
        check_contents(installed)
        for check in (check_restarts, check_package, check_backup, check_removed_member):
            check(installed, ctl, until)
    installed.stop()

    owner = os.stat(installed.data)
    shutil.rmtree(os.path.join(installed.data, "member"))
    if installed.inside:
        check_move(installed, EARLIER, until)
    else:
        run("tar", "-xzf", EARLIER, "-C", installed.data, "--strip-components=1")
        run("chown", "-R", f"{owner.st_uid}:{owner.st_gid}", installed.data)
    installed.start()
    until("data of the first release", lambda: ctl("get", "--print-value-only", "a") == "3\n")
    installed.stop()

    installed.remove()
    assert not os.path.exists(installed.program), "the program is still there after its removal"
    assert os.path.exists(os.path.join(installed.data, "member", "snap", "db")), "the removal has taken the data"
    return seconds
