"""Shared helpers: directories, host commands, polling, and the error that fails a check."""

import contextlib
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
BUILT = ROOT / "target" / "machine"
# The disks and logs of the last run.
RUN = BUILT / "run"
SERVER = Path(os.environ.get("ETCHED_BIN", ROOT / "target" / "tested" / "etched")).resolve()
# The release from which the package and the chart are upgraded.
RELEASE = "a3950096565c"
# Seconds after which a wait fails. An emulated processor on a busy host is very slow.
TIMEOUT = 900


class Failure(Exception):
    """A check has failed."""


def expect(condition: object, message: str) -> None:
    """Fails the check unless the condition holds."""
    if not condition:
        raise Failure(message)


def wait_for(event: str, condition: Callable[[], object], interval: float = 1) -> None:
    """Waits for an event."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        expect(time.monotonic() < deadline, f"timed out after {TIMEOUT} s waiting for {event}")
        time.sleep(interval)


def run(*command: str | Path, directory: Path = ROOT) -> str:
    """Runs a host command that must succeed, and returns its output."""
    result = subprocess.run(command, cwd=directory, check=False, text=True, stdin=subprocess.DEVNULL, capture_output=True)
    expect(result.returncode == 0, f"`{' '.join(map(str, command))}` failed:\n{(result.stdout + result.stderr)[-3000:]}")
    return result.stdout


def with_parent_death_signal(*command: str | Path) -> list[str | Path]:
    """Wraps a command, so that its process is killed when this program exits for any reason."""
    return ["setpriv", "--pdeathsig=KILL", *command]


@contextlib.contextmanager
def running(name: str, *command: str | Path) -> Iterator[None]:
    """Runs a server on the host, with its output in a log of this name."""
    with (RUN / f"{name}.log").open("a") as log:
        process = subprocess.Popen(with_parent_death_signal(*command), cwd=RUN, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        yield
    finally:
        process.kill()
        process.wait()
