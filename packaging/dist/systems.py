"""Ways to install, each with an empty system to do it in.

    archive  the C library of CentOS 7      rpm    the same Debian with the program rpm, for lack of an RPM system
    deb      Debian 11 that runs systemd    wheel  a new virtual environment of Python
    image    nothing but the image; the same for the drop-in image

Systems are made once. Debian comes from debootstrap, and the C library of CentOS 7 from conda-forge. Each check gets a
layer above its system, so that the systems stay empty.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from common import BUILT, PLATFORMS, LeftOut, Stage, content_of, need, run
from layouts import DATA as IMAGE_DATA

DATA = "var/lib/etched"
# The systems, and the minor version of glibc in each of them.
RELEASES = {"centos-7": 17, "bullseye": 31, "bookworm": 36}
# The systems for each file, the oldest first. A newer one is for programs that were built on such a system.
SYSTEMS = {"archive": ("centos-7", "bookworm"), "deb": ("bullseye", "bookworm"), "rpm": ("bullseye", "bookworm")}
# For each processor, a package with glibc and nothing else.
OLD_GLIBC = {"amd64": "sysroot_linux-64=2.17", "arm64": "sysroot_linux-aarch64=2.17"}
# What many compose files set for Bitnami's image of etcd. The image does not start without the first one.
COMPOSE_FILE = ("ALLOW_NONE_AUTHENTICATION=yes", "ETCD_ADVERTISE_CLIENT_URLS=http://localhost:2379")
# What the checks need in a Debian system.
ADDITIONS = "systemd,systemd-sysv,dbus,rpm"


@dataclass
class Installation:
    """A server that is installed, and how it is used."""

    # Its data directory, seen from outside.
    data: str
    # When the command for the installation began.
    began: float
    # How the server is started in the foreground; a service has its own way.
    command: tuple[str, ...] = ()
    # Removes the programs. A package can then be installed again, and it can be replaced as in an upgrade.
    remove: Callable[[], object] = lambda: None
    install: Callable[[], object] = lambda: None
    upgrade: Callable[[], object] = lambda: None
    # A program that must be gone then.
    program: str = ""
    # The client that came with the server, if one did.
    client: tuple[str, ...] = ()
    # A command for which the server must exit, because it would serve the network without authentication.
    unprotected: tuple[str, ...] = ()
    # Runs a command in a system that has an init daemon; None if the server is no service.
    inside: Callable[..., str] | None = None
    # The process of that system.
    container: subprocess.Popen | None = None
    _process: subprocess.Popen | None = field(default=None, repr=False)

    def start(self) -> None:
        """Starts the server, and does not wait for it."""
        if self.inside:
            self.inside("systemctl", "enable", "--now", "--quiet", "--no-block", "etched")
        else:
            with open(f"{self.data}.log", "ab") as log:
                self._process = subprocess.Popen(self.command, stdout=log, stderr=log)

    def stop(self) -> None:
        """Ends the server, and waits until it has ended."""
        if self.inside:
            self.inside("systemctl", "stop", "etched")
        elif self._process:
            self._process.terminate()
            self._process.wait(60)

    def last_words(self) -> str:
        """The last line of the server's log."""
        if self.inside:
            return self.inside("journalctl", "--unit=etched", "--lines=1", "--output=cat")
        with open(f"{self.data}.log", encoding="utf-8") as log:
            return (log.readlines() or ["it has written nothing"])[-1].strip()

    def end(self) -> None:
        """Leaves no process behind."""
        if self.container and (init := init_of(self.container)):
            os.kill(int(init), signal.SIGKILL)
        for process in (self._process, self.container):
            if process:
                process.kill()
                process.wait()


def system_for(name: str, stage: Stage) -> str:
    """The folder of the oldest system on which the programs run. It is made if it is not there yet."""
    minor = int(stage.glibc.removeprefix("2."))
    fitting = [system for system in SYSTEMS[name] if RELEASES[system] >= minor]
    if not fitting:
        raise LeftOut(f"the programs need glibc {stage.glibc}, and no system has it")
    return bootstrap(fitting[0], stage.platform.arch)


def bootstrap(release: str, arch: str) -> str:
    """The folder of a system that nobody has used."""
    folder = os.path.join(BUILT, "systems", f"{release}-{arch}")
    if not os.path.exists(os.path.join(folder, "ready")):
        shutil.rmtree(folder, ignore_errors=True)
        if release == "centos-7":
            only_glibc(folder, arch)
        else:
            debian(release, folder)
        # The smallest Debian lacks this file, which every other system has.
        with open(os.path.join(folder, "etc", "hosts"), "w", encoding="utf-8") as hosts:
            hosts.write("127.0.0.1 localhost\n")
        with open(os.path.join(folder, "ready"), "w", encoding="utf-8"):
            pass
    return folder


def debian(release: str, folder: str) -> None:
    """Makes a Debian system."""
    need("debootstrap")
    with open(os.devnull, "w", encoding="utf-8") as nothing:
        command = ("debootstrap", "--variant=minbase", f"--include={ADDITIONS}", release, folder)
        if subprocess.run(command, check=False, stdout=nothing).returncode != 0:
            raise LeftOut(f"debootstrap cannot get {release}")


def only_glibc(folder: str, arch: str) -> None:
    """Makes a system that has nothing but an old C library, which is enough for the programs."""
    need("micromamba")
    package, inside = OLD_GLIBC[arch], f"{PLATFORMS[arch].cpu}-conda-linux-gnu/sysroot"
    whole = f"{folder}.whole"
    run("micromamba", "create", "--yes", "--quiet", "--no-deps", "--channel=conda-forge", f"--prefix={whole}", package)
    os.rename(os.path.join(whole, inside), folder)
    shutil.rmtree(whole)
    for name in ("etc", "opt", "tmp", "var/lib"):
        os.makedirs(os.path.join(folder, name), exist_ok=True)


def above(system: str, folder: str) -> str:
    """A system whose changes go to a folder of their own. The mount ends with this program."""
    parts = [os.path.join(folder, name) for name in ("changes", "work", "root")]
    for part in parts:
        os.makedirs(part)
    changes, work, root = parts
    run("mount", "-t", "overlay", "overlay", "-o", f"lowerdir={system},upperdir={changes},workdir={work}", root)
    return root


def in_root(root: str, *command: str, user: str = "0:0") -> tuple[str, ...]:
    """A command for a system that has no init daemon."""
    return ("chroot", f"--userspec={user}", root, *command)


def archive(stage: Stage, path: str, folder: str) -> Installation:
    """The archive, unpacked in the oldest system on which its programs run."""
    root = above(system_for("archive", stage), folder)
    began = time.monotonic()
    run("tar", "-xzf", path, "-C", f"{root}/opt")
    name = os.listdir(f"{root}/opt")[0]
    return Installation(
        data=f"{root}/{DATA}",
        began=began,
        command=in_root(root, f"/opt/{name}/etched", f"--data-dir=/{DATA}"),
        remove=lambda: shutil.rmtree(f"{root}/opt/{name}"),
        program=f"{root}/opt/{name}/etched",
    )


def deb(stage: Stage, path: str, folder: str) -> Installation:
    """The Debian package. Its removal also takes the settings."""
    apt, file = ("apt-get", "--yes", "--quiet"), "/opt/etched.deb"
    return service(above(system_for("deb", stage), folder), path, file, {
        "install": (*apt, "install", file),
        "upgrade": (*apt, "install", "--reinstall", file),
        "remove": (*apt, "purge", "etched"),
    })


def rpm(stage: Stage, path: str, folder: str) -> Installation:
    """The RPM package with its scripts. Debian has the packages that it needs under other names."""
    file = "/opt/etched.rpm"
    return service(above(system_for("rpm", stage), folder), path, file, {
        "install": ("rpm", "--install", "--nodeps", file),
        "upgrade": ("rpm", "--reinstall", "--nodeps", file),
        "remove": ("rpm", "--erase", "--nodeps", "etched"),
    })


def service(root: str, path: str, file: str, commands: dict[str, tuple[str, ...]]) -> Installation:
    """A package in a system that runs systemd. There the package is called `file`."""
    need("systemd-nspawn")
    shutil.copy(path, root + file)
    container, inside = boot(root)
    installed = Installation(
        data=f"{root}/{DATA}",
        began=time.monotonic(),
        install=lambda: inside(*commands["install"]),
        upgrade=lambda: inside(*commands["upgrade"]),
        remove=lambda: inside(*commands["remove"]),
        program=f"{root}/usr/bin/etched",
        inside=inside,
        container=container,
    )
    try:
        installed.install()
    except RuntimeError:
        installed.end()
        raise
    return installed


def boot(root: str) -> tuple[subprocess.Popen, Callable[..., str]]:
    """Starts the init daemon of a system; its process, and how commands run in it."""
    with open(os.devnull, "w", encoding="utf-8") as nothing:
        container = subprocess.Popen(
            ("systemd-nspawn", "--quiet", f"--directory={root}", "--boot", "--register=no", "--keep-unit"),
            stdin=subprocess.DEVNULL, stdout=nothing, stderr=nothing)

    def inside(*command: str) -> str:
        enter = ("nsenter", f"--target={init_of(container)}", "--all", *command)
        done = subprocess.run(enter, check=False, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        if done.returncode != 0:
            raise RuntimeError(f"{' '.join(command)}: {done.stdout}")
        return done.stdout.strip()

    while container.poll() is None and not os.path.exists(f"/proc/{init_of(container)}/root/run/systemd/private"):
        time.sleep(0.02)
    if container.poll() is not None:
        raise LeftOut("systemd-nspawn cannot start a system on this machine")
    # The status is not 0 if a service of the system fails, as some do in a container.
    inside("sh", "-c", "systemctl is-system-running --wait || true")
    return container, inside


def init_of(container: subprocess.Popen) -> str:
    """The process id of the init daemon in a container; empty as long as there is none."""
    with open(f"/proc/{container.pid}/task/{container.pid}/children", encoding="utf-8") as children:
        return children.read().strip()


def unpack_image(path: str, root: str) -> dict:
    """Writes the files of an image into a folder, and returns what a container of it runs."""
    with tarfile.open(path) as file:
        [described] = json.loads(content_of(file, "manifest.json"))
        for layer in described["Layers"]:
            with tarfile.open(fileobj=file.extractfile(layer)) as content:
                # The image is our own. Other filters would refuse its absolute links, or change its owners and modes.
                content.extractall(root, filter="fully_trusted")
        return json.loads(content_of(file, described["Config"]))["config"]


def image(_: Stage, path: str, folder: str) -> Installation:
    """The image with its own command and user, and with nothing else."""
    root, began = os.path.join(folder, "root"), time.monotonic()
    config = unpack_image(path, root)
    program, *arguments = config["Cmd"]
    command = in_root(root, f"/usr/local/bin/{program}", *arguments, user=config["User"])
    return Installation(
        data=f"{root}/{IMAGE_DATA}",
        began=began,
        command=("env", *config["Env"][1:], *COMPOSE_FILE, *command),
        unprotected=("env", *config["Env"][1:], *command),
        client=in_root(root, "/usr/local/bin/etcdctl", user=config["User"]),
    )


def drop_in(_: Stage, path: str, folder: str) -> Installation:
    """The drop-in image with its own command. As with etcd's image, the data is below the working directory."""
    root, began = os.path.join(folder, "root"), time.monotonic()
    config = unpack_image(path, root)
    return Installation(
        data=f"{root}/{IMAGE_DATA}/default.etcd",
        began=began,
        command=in_container(root, config, *config["Cmd"]),
        client=in_container(root, config, "etcdctl"),
    )


def in_container(root: str, config: dict, *command: str) -> tuple[str, ...]:
    """A command with the files, the user, the variables and the working directory of an unpacked image."""
    need("unshare")
    user, _, group = config["User"].partition(":")
    return ("env", "-i", *config["Env"], str(shutil.which("unshare")), f"--root={root}", f"--wd={config.get('WorkingDir', '/')}",
            f"--setuid={user}", f"--setgid={group or 0}", *command)


def wheel(_: Stage, path: str, folder: str) -> Installation:
    """The wheel in a new virtual environment. pip chooses it among the wheels for all processors."""
    python = os.path.join(folder, "venv", "bin", "python")
    run(sys.executable, "-m", "venv", os.path.join(folder, "venv"))
    pip, began = (python, "-m", "pip", "--quiet", "--disable-pip-version-check"), time.monotonic()
    run(*pip, "install", "--no-index", "--find-links", ".", "etched", cwd=os.path.dirname(path))
    program, data = os.path.join(folder, "venv", "bin", "etched"), os.path.join(folder, "data")
    return Installation(
        data=data,
        began=began,
        command=(program, f"--data-dir={data}"),
        remove=lambda: run(*pip, "uninstall", "--yes", "etched"),
        program=program,
    )


WAYS = {"archive": archive, "deb": deb, "rpm": rpm, "image": image, "drop-in": drop_in, "wheel": wheel}
