"""What all checks need: folders, commands of the host, waiting, and the error that fails a check."""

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
RELEASE = "8e1ac7e87051"
# Seconds after which a wait fails. An emulated processor on a busy host is very slow.
PATIENCE = 900


class Failure(Exception):
    """A check has failed."""


def expect(condition: object, complaint: str) -> None:
    """Fails the check unless the condition holds."""
    if not condition:
        raise Failure(complaint)


def until(event: str, has_happened: Callable[[], object], pause: float = 1) -> None:
    """Waits for an event."""
    deadline = time.monotonic() + PATIENCE
    while not has_happened():
        expect(time.monotonic() < deadline, f"waited {PATIENCE} s for {event}")
        time.sleep(pause)


def run(*command: str | Path, folder: Path = ROOT) -> str:
    """What a command of the host prints. It must succeed."""
    done = subprocess.run(command, cwd=folder, check=False, text=True, stdin=subprocess.DEVNULL, capture_output=True)
    expect(done.returncode == 0, f"`{' '.join(map(str, command))}` has failed:\n{(done.stdout + done.stderr)[-3000:]}")
    return done.stdout


def tied(*command: str | Path) -> list[str | Path]:
    """A command whose process is killed when this program exits, in whichever way."""
    return ["setpriv", "--pdeathsig=KILL", *command]


@contextlib.contextmanager
def running(name: str, *command: str | Path) -> Iterator[None]:
    """Runs a server on the host, with its output in a log of this name."""
    with (RUN / f"{name}.log").open("a") as log:
        process = subprocess.Popen(tied(*command), cwd=RUN, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        yield
    finally:
        process.kill()
        process.wait()
