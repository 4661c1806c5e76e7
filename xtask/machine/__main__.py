"""Tests etched on an emulated machine with its own kernel: `cargo xtask test machine`. README.md lists the checks.

A group of checks is a module. It defines its REQUIRED_PROGRAMS, the `files` for the guest, a `fixture`, and the CHECKS
that use the fixture. A check returns a summary, or raises an error.
"""

import argparse
import fcntl
import os
import platform
import re
import resource
import shutil
import sys
import textwrap
import time
import traceback
from collections.abc import Callable
from types import ModuleType
from typing import Any

import build
import disks
import guest
import kube
import package
from common import BUILT, ROOT, RUN, Failure

GROUPS = (package, disks, kube)
REQUIRED_PROGRAMS = ("qemu-system-x86_64", "debootstrap", "apt-get", "mke2fs", "ip", "setpriv")
Checks = dict[str, Callable[[Any], str]]


def select_checks(group: ModuleType, pattern: str) -> Checks:
    """The checks of a group whose names match."""
    named = {f"{group.__name__}/{check.__name__.replace('_', '-')}": check for check in group.CHECKS}
    return {name: check for name, check in named.items() if re.search(pattern, name)}


def missing_requirement(group: ModuleType) -> str | None:
    """Returns a requirement of the group that this host does not meet, if there is one."""
    available = {"root": os.geteuid() == 0, "amd64": platform.machine() == "x86_64", "/dev/net/tun": os.path.exists("/dev/net/tun")}
    available |= {program: bool(shutil.which(program)) for program in (*REQUIRED_PROGRAMS, *group.REQUIRED_PROGRAMS)}
    return next((name for name, is_available in available.items() if not is_available), None)


def report_failure(name: str, start_time: float, error: Exception) -> None:
    """Prints a failure and its reason."""
    reason = str(error) if isinstance(error, Failure) else traceback.format_exc()
    print(f"FAIL {name} ({time.monotonic() - start_time:.0f} s)\n{textwrap.indent(reason, '    ')}", flush=True)


def run_group(group: ModuleType, checks: Checks) -> int:
    """Runs all checks, even after a failure. Returns the number that passed."""
    passed, start_time = 0, time.monotonic()
    try:
        with group.fixture() as fixture:
            print(f"the guest for {group.__name__} is ready after {time.monotonic() - start_time:.0f} s", flush=True)
            for name, check in checks.items():
                start_time = time.monotonic()
                try:
                    summary = check(fixture)
                except (Failure, OSError, LookupError, ValueError) as error:
                    report_failure(name, start_time, error)
                else:
                    print(f"ok   {name} ({time.monotonic() - start_time:.0f} s): {summary}", flush=True)
                    passed += 1
    except (Failure, OSError) as error:
        report_failure(group.__name__, start_time, error)
        return 0
    return passed


def run_groups(groups: dict[ModuleType, Checks]) -> int:
    """Builds what the groups need, and runs them without a network. Returns how many checks have passed."""
    BUILT.mkdir(parents=True, exist_ok=True)
    # The directory contains set-user-ID programs, and the private keys of the control plane.
    BUILT.chmod(0o700)
    with (BUILT / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        build.system()
        files = [file for group in groups for file in group.files()]
        shutil.rmtree(RUN, ignore_errors=True)
        RUN.mkdir()
        guest.pack(files)
        guest.enter_network()
        passed = sum(run_group(group, checks) for group, checks in groups.items())
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    print(f"{usage.ru_utime + usage.ru_stime:.0f} s of CPU time; the logs are in {RUN.relative_to(ROOT)}")
    return passed


def main() -> None:
    """Prints the result of each selected check, and the totals."""
    parser = argparse.ArgumentParser(prog="python3 -B xtask/machine", description=__doc__.splitlines()[0])
    parser.add_argument("--only", metavar="REGEX", default=os.environ.get("ETCHED_MACHINE_ONLY", ""),
                        help="run the checks whose names match; the default is $ETCHED_MACHINE_ONLY")
    pattern = parser.parse_args().only
    groups = {group: checks for group in GROUPS if (checks := select_checks(group, pattern))}
    if not groups:
        parser.error(f"no check matches; the checks are {', '.join(name for group in GROUPS for name in select_checks(group, ''))}")
    skipped = 0
    for group in list(groups):
        if requirement := missing_requirement(group):
            for name in groups.pop(group):
                print(f"SKIP {name}: [needs {requirement}]")
                skipped += 1
    passed = run_groups(groups) if groups else 0
    failed = sum(map(len, groups.values())) - passed
    print(f"{passed} passed, {failed} failed, {skipped} skipped")
    sys.exit(min(1, failed))


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(f"FAIL {failure}")
