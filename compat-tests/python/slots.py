"""Waits for room for a test's servers. ../slots/slots.go describes the protocol and its constants."""

import contextlib
import fcntl
import os
import struct
import time
from collections.abc import Iterator
from pathlib import Path

PATH = Path(__file__).resolve().parents[2] / "target" / "slots"
PER_CPU, AWAITED_AT_MOST = 14, 3
MUTEX_BYTE, LAST_SLOT = 0, 128
POLL_SECONDS, STANDSTILL_SECONDS = 0.05, 30
# The kernel's struct flock: type, whence, start, length and process.
FLOCK = struct.Struct("hhqqi4x")


@contextlib.contextmanager
def acquire(servers: int, path: str | Path = PATH) -> Iterator[None]:
    """Holds slots for this many servers."""
    limit = int(os.environ.get("ETCHED_TEST_SERVERS") or PER_CPU * len(os.sched_getaffinity(0)))
    Path(path).parent.mkdir(exist_ok=True)
    with open(path, "ab") as file:

        def lock(kind: int, offset: int, command: int = fcntl.F_OFD_SETLKW) -> int:
            return FLOCK.unpack(fcntl.fcntl(file, command, FLOCK.pack(kind, 0, offset, 1, 0)))[0]

        before, changed = None, time.monotonic()
        while True:
            lock(fcntl.F_WRLCK, MUTEX_BYTE)
            free = [slot for slot in range(1, LAST_SLOT + 1)
                    if lock(fcntl.F_WRLCK, slot, fcntl.F_OFD_GETLK) == fcntl.F_UNLCK]
            if free != before:
                before, changed = free, time.monotonic()
            fits = LAST_SLOT - len(free) + min(servers, AWAITED_AT_MOST, limit) <= limit
            if fits or time.monotonic() - changed > STANDSTILL_SECONDS:
                break
            lock(fcntl.F_UNLCK, MUTEX_BYTE)
            time.sleep(POLL_SECONDS)
        for slot in free[:servers]:
            lock(fcntl.F_WRLCK, slot)
        lock(fcntl.F_UNLCK, MUTEX_BYTE)
        yield
