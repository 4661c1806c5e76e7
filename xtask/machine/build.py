"""Builds the guest and the files under test. Each is cached in target/machine until its inputs change."""

import contextlib
import hashlib
import os
import re
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path

from common import BUILT, HERE, RELEASE, ROOT, SERVER, run

PROGRAMS = (SERVER, SERVER.with_name("etchedutl"))


def cached(name: str, make: Callable[[Path], object], *inputs: Path) -> Path:
    """Returns a directory that `make` fills, and rebuilds it if the input files have changed."""
    directory, stamp = BUILT / name, BUILT / name / ".made-for"
    digests = "".join(hashlib.sha256(file.read_bytes()).hexdigest() + "\n" for file in inputs)
    with contextlib.suppress(FileNotFoundError):
        if stamp.read_text() == digests:
            return directory
    start_time = time.monotonic()
    print(f"building {directory.relative_to(ROOT)}", flush=True)
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    make(directory)
    stamp.write_text(digests)
    print(f"built {directory.relative_to(ROOT)} in {time.monotonic() - start_time:.0f} s", flush=True)
    return directory


def system() -> Path:
    """The directory with the guest's kernel, initial file system and root disk."""
    def script(name: str, *arguments: Path) -> Callable[[Path], object]:
        return lambda directory: run("unshare", "--mount", "sh", HERE / name, *arguments, directory=directory)

    debian = cached("debian", script("debian.sh"), HERE / "debian.sh")
    inputs = (debian / ".made-for", HERE / "system.sh", HERE / "inside" / "agent")
    return cached("system", script("system.sh", debian / "tree"), *inputs)


def dist_artifact(artifact: str, pattern: str, name: str) -> Path:
    """A file of `cargo xtask dist` with the programs under test."""
    def make(directory: Path) -> None:
        run(sys.executable, "-B", "packaging/dist", artifact, "--programs", SERVER.parent)
        newest = max((ROOT / "target" / "dist").glob(f"*/{pattern}"), key=os.path.getmtime)
        shutil.copy(newest, directory / name)

    sources = run("git", "ls-files", "packaging/dist", "packaging/debian", "packaging/backup", "packaging/etched.*", "crates/etched/Cargo.toml")
    return cached(artifact, make, *PROGRAMS, *(ROOT / source for source in sources.split())) / name


def earlier_package(package: Path) -> Path:
    """A package with the unit and the settings of the last release, and with the server `ETCHED_OLD_BIN` if that is set."""
    server = Path(os.environ.get("ETCHED_OLD_BIN", SERVER))

    def make(directory: Path) -> None:
        tree = directory / "tree"
        run("dpkg-deb", "--raw-extract", package, tree)
        shutil.copy(server, tree / "usr" / "bin" / "etched")
        for name in ("etched.env", "etched.service"):
            next(tree.rglob(name)).write_text(run("git", "show", f"{RELEASE}:packaging/{name}"))
        control = tree / "DEBIAN" / "control"
        control.write_text(re.sub(r"(?m)^Version: .*", r"\g<0>~earlier", control.read_text()))
        run("dpkg-deb", "-Znone", "--build", tree, directory / "earlier.deb")
        shutil.rmtree(tree)

    return cached("earlier", make, package, server) / "earlier.deb"


def benchmark() -> Path:
    """etcd's load generator."""
    module, package = ROOT / "compat-tests", "go.etcd.io/etcd/v3/tools/benchmark"
    built = cached("benchmark", lambda directory: run("go", "build", "-o", directory, package, directory=module), module / "go.sum")
    return built / "benchmark"


def freeze_library() -> Path:
    """The library that stops a server at a rename."""
    source = HERE / "inside" / "freeze.c"
    command = ("cc", "-Wall", "-Werror", "-shared", "-fPIC", "-o", "freeze.so", source)
    return cached("freeze", lambda directory: run(*command, directory=directory), source) / "freeze.so"
