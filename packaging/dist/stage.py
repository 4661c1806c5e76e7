"""The folder of all that is packed: programs for an old glibc, and the texts that they print about themselves.

The folder has the layout of cargo's target folder, because cargo-deb and cargo-generate-rpm look for files there.
"""

import functools
import os
import re
import shutil
import struct
import sys

from common import BUILT, PLATFORMS, PROGRAMS, Platform, Stage, fail, host_arch, output, read, run
from materials import licences

# Every distribution that is still maintained has this version or a newer one.
GLIBC = "2.17"
# The compiler for C and the linker, which know the functions of each version of glibc.
ZIG = ("cargo-zigbuild==0.25.1", "ziglang==0.17.1")
# Where cargo-deb and cargo-generate-rpm look: below it is a folder for each platform.
TARGET = os.path.join(BUILT, "stage")
SHELLS = {"bash": "{}.bash", "zsh": "_{}", "fish": "{}.fish"}


def can_build(platform: Platform) -> bool:
    """Whether Rust has a standard library for a processor."""
    return os.path.isdir(output("rustc", "--print=target-libdir", f"--target={platform.triple}").strip())


def build(platforms: list[Platform]) -> None:
    """Builds the programs for all processors at the same time: the last step of each takes minutes on one core."""
    for platform in platforms:
        if not can_build(platform):
            fail(f"Rust has no standard library for {platform.arch}: run `rustup target add {platform.triple}`, "
                 f"or make only the files for this machine with --arch {host_arch()}")
    targets = [f"--target={platform.triple}.{GLIBC}" for platform in platforms]
    tools = os.path.join(BUILT, "zig")
    if not os.path.exists(os.path.join(tools, "bin", "pip")):
        run(sys.executable, "-m", "venv", tools)
    run(os.path.join(tools, "bin", "pip"), "install", "--quiet", "--disable-pip-version-check", *ZIG)
    commit = output("git", "rev-parse", "--short", "HEAD").strip()
    run("cargo", "zigbuild", "--release", "--locked", "--package=etched", *targets,
        PATH=os.path.join(tools, "bin") + os.pathsep + os.environ["PATH"],
        CARGO_TARGET_DIR=os.path.join(BUILT, "build"), ETCHED_GIT_SHA=commit)


def check_programs(folder: str, platform: Platform) -> None:
    """Ends this program unless a folder has both programs, made for this processor."""
    for path in (os.path.join(folder, program) for program in PROGRAMS):
        if not os.path.isfile(path):
            fail(f"{path} is not there")
        with open(path, "rb") as file:
            header = file.read(20)
        if not header.startswith(b"\x7fELF") or header[18:] != struct.pack("<H", platform.machine):
            fail(f"{path} is no program for Linux on {platform.arch}")


def needed_glibc(program: str) -> str:
    """The newest version of glibc that a program has functions of."""
    numbers = re.findall(rb"\0GLIBC_2\.(\d+)", read(program))
    return f"2.{max(map(int, numbers))}"


@functools.cache
def staged(platform: Platform, programs: str | None) -> Stage:
    """Fills the folder, with the programs that `build` has made or with those of the folder `programs`."""
    folder = os.path.join(TARGET, platform.triple, "release")
    shutil.rmtree(folder, ignore_errors=True)
    os.makedirs(folder)
    source = os.path.realpath(programs) if programs else os.path.join(BUILT, "build", platform.triple, "release")
    for program in PROGRAMS:
        shutil.copy(os.path.join(source, program), folder)
    glibc = max((needed_glibc(os.path.join(folder, program)) for program in PROGRAMS),
                key=lambda number: int(number.removeprefix("2.")))
    if glibc != GLIBC:
        print(f"the programs for {platform.arch} need glibc {glibc}; the packages promise {GLIBC}", flush=True)
    write_texts(folder)
    write(os.path.join(folder, "LICENSES-OF-LIBRARIES"), licences(platform))
    return Stage(platform, folder, glibc)


def write_texts(folder: str) -> None:
    """Writes manual pages and completion, which are the same for each processor."""
    native = os.path.join(TARGET, PLATFORMS[host_arch()].triple, "release")
    for name in ("man", "completions"):
        os.mkdir(os.path.join(folder, name))
    for program in PROGRAMS:
        say = os.path.join(native, program)
        write(os.path.join(folder, "man", f"{program}.1"), output(say, "man"))
        for shell, name in SHELLS.items():
            write(os.path.join(folder, "completions", name.format(program)), output(say, "completion", shell))


def write(path: str, text: str) -> None:
    """Writes a text file."""
    with open(path, "w", encoding="utf-8") as file:
        file.write(text)
