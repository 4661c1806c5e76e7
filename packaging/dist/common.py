"""What all parts of the distribution need: processors, names, commands, tar files that are the same each time."""

import functools
import io
import json
import os
import platform
import shutil
import subprocess
import sys
import tarfile
from dataclasses import dataclass
from typing import NoReturn

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.realpath(__file__))))
# Everything that this program makes is below this folder. Those who clean cargo's folder clean this too.
BUILT = os.path.join(ROOT, "target", "dist")
PROGRAMS = ("etched", "etchedutl")


@dataclass(frozen=True)
class Platform:
    """A processor, by the names that others have for it."""

    arch: str  # Debian, Docker, Go
    cpu: str  # Rust, RPM, Python
    machine: int  # ELF

    @property
    def triple(self) -> str:
        """Rust's name of the whole platform."""
        return f"{self.cpu}-unknown-linux-gnu"


PLATFORMS = {"amd64": Platform("amd64", "x86_64", 62), "arm64": Platform("arm64", "aarch64", 183)}


@dataclass(frozen=True)
class Stage:
    """A folder with all that is packed for one processor: the programs, and texts made of them."""

    platform: Platform
    folder: str
    # The oldest glibc on which the programs run, such as 2.17.
    glibc: str

    def path(self, name: str) -> str:
        """The path of a file."""
        return os.path.join(self.folder, name)


class LeftOut(Exception):
    """This machine lacks what a part of the work needs."""


def need(*programs: str) -> None:
    """Leaves a part out if a program is missing."""
    missing = [program for program in programs if shutil.which(program) is None]
    if missing:
        raise LeftOut(f"[needs {', '.join(missing)}]")


def fail(reason: str) -> NoReturn:
    """Ends this program with a line that says why."""
    sys.exit(f"dist: {reason}")


def run(*command: str, cwd: str = ROOT, **environment: str) -> None:
    """Runs a command to its end. If it fails, this program ends."""
    try:
        status = subprocess.run(command, cwd=cwd, env={**os.environ, **environment}, check=False).returncode
    except FileNotFoundError:
        fail(f"{command[0]} is not installed")
    if status != 0:
        fail(f"`{' '.join(command)}` ended with status {status}")


def output(*command: str, cwd: str = ROOT) -> str:
    """What a command prints."""
    try:
        return subprocess.run(command, cwd=cwd, check=True, text=True, stdout=subprocess.PIPE).stdout
    except (FileNotFoundError, subprocess.CalledProcessError) as error:
        sys.exit(f"dist: {error}")


def host_arch() -> str:
    """The processor of this machine."""
    cpu = platform.machine()
    names = [name for name, known in PLATFORMS.items() if known.cpu == cpu]
    if not names:
        fail(f"there are no packages for {cpu}")
    return names[0]


@functools.cache
def metadata() -> dict:
    """What cargo knows about the package etched and all that it is built of."""
    return json.loads(output("cargo", "metadata", "--format-version=1", "--locked"))


@functools.cache
def version() -> str:
    """The version of this release."""
    return next(package["version"] for package in metadata()["packages"] if package["name"] == "etched")


def repository() -> str:
    """The address of the repository, from the workspace; empty as long as it has none."""
    return next(package["repository"] or "" for package in metadata()["packages"] if package["name"] == "etched")


@functools.cache
def commit_time() -> int:
    """When the commit was made. All files have this time, so that a second build gives the same bytes."""
    return int(os.environ.get("SOURCE_DATE_EPOCH") or output("git", "log", "-1", "--format=%ct"))


def cargo_tool(name: str, number: str) -> str:
    """The folder with a command of cargo in this version; it is installed if it is not there yet."""
    folder = os.path.join(BUILT, "tools", f"{name}-{number}")
    if not os.path.exists(os.path.join(folder, "bin", name)):
        # It runs for a second, so a quick build is worth more than a quick program.
        run("cargo", "install", "--quiet", "--locked", "--root", folder, f"{name}@{number}",
            CARGO_TARGET_DIR=os.path.join(BUILT, "tools", "target"), CARGO_PROFILE_RELEASE_LTO="off",
            CARGO_PROFILE_RELEASE_OPT_LEVEL="1", CARGO_PROFILE_RELEASE_CODEGEN_UNITS="16")
    return os.path.join(folder, "bin")


class Tar:
    """A tar file whose bytes depend only on what is put into it."""

    def __init__(self) -> None:
        self._bytes = io.BytesIO()
        self._tar = tarfile.open(fileobj=self._bytes, mode="w", format=tarfile.PAX_FORMAT)
        self._folders: set[str] = set()

    def folder(self, name: str, mode: int = 0o755, owner: int = 0) -> None:
        """Adds a folder, with those above it."""
        parent = os.path.dirname(name)
        if parent and parent not in self._folders:
            self.folder(parent)
        self._folders.add(name)
        self._add(name, tarfile.DIRTYPE, mode, owner=owner)

    def file(self, name: str, content: bytes, mode: int = 0o644) -> None:
        """Adds a file."""
        self._above(name)
        self._add(name, tarfile.REGTYPE, mode, content=content)

    def link(self, name: str, to: str) -> None:
        """Adds a symbolic link."""
        self._above(name)
        self._add(name, tarfile.SYMTYPE, 0o777, to=to)

    def finish(self) -> bytes:
        """The whole file; nothing can be added after it."""
        self._tar.close()
        return self._bytes.getvalue()

    def _above(self, name: str) -> None:
        parent = os.path.dirname(name)
        if parent and parent not in self._folders:
            self.folder(parent)

    def _add(self, name: str, kind: bytes, mode: int, *, owner: int = 0, content: bytes = b"", to: str = "") -> None:
        entry = tarfile.TarInfo(name)
        entry.type, entry.mode, entry.mtime, entry.linkname = kind, mode, commit_time(), to
        entry.uid = entry.gid = owner
        entry.size = len(content)
        self._tar.addfile(entry, io.BytesIO(content))


def content_of(tar: tarfile.TarFile, name: str | tarfile.TarInfo) -> bytes:
    """The content of a file in a tar file."""
    file = tar.extractfile(name)
    if file is None:
        raise ValueError(f"{name} is no file")
    return file.read()


def read(path: str) -> bytes:
    """The content of a file; `path` may begin at the root of the repository."""
    with open(os.path.join(ROOT, path), "rb") as file:
        return file.read()
