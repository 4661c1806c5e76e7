"""Starts a server for a test.

    def test_a_write_is_there(etched):
        client = etcd3.client(host=etched.host, port=etched.port)

pytest has the fixture `etched` as soon as this package is installed. Each test gets a new, empty server.
"""

import importlib.metadata
import os
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

# Seconds that a start may take.
PATIENCE = 60


@dataclass(frozen=True)
class Server:
    """A running server."""

    host: str
    port: int
    scheme: str = "http"

    @property
    def url(self) -> str:
        """The URL for clients, such as http://127.0.0.1:40123."""
        return f"{self.scheme}://{self.host}:{self.port}"


@contextmanager
def start(*flags: str) -> Iterator[Server]:
    """Runs a new, empty server, which listens on free ports of the loopback. You can give it more flags."""
    for flag in flags:
        if re.match(r"--?(log-|config-file)", flag):
            raise ValueError(f"{flag} is not possible here: this package finds the port of the server in its log")
    # Settings for a real server may be in the environment.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}
    with tempfile.TemporaryDirectory(prefix="etched-") as directory:
        log = Path(directory, "log")
        command = (
            program(),
            f"--data-dir={directory}/data",
            "--listen-client-urls=http://127.0.0.1:0",
            "--advertise-client-urls=http://127.0.0.1:0",
            "--listen-peer-urls=http://127.0.0.1:0",
            # The data ends with the test, so the server need not wait for the disk.
            "--unsafe-no-fsync",
            "--log-format=json",
            *flags,
        )
        with log.open("wb") as output, subprocess.Popen(command, env=environment, stderr=output) as process:
            try:
                yield served(process, log)
            finally:
                process.kill()


def program() -> str:
    """The path of the program in this package. If it has none, as on macOS, ETCHED_BIN or the PATH says where it is."""
    for file in importlib.metadata.files("etched") or []:
        if file.name == "etched":
            return str(file.locate())
    if found := os.environ.get("ETCHED_BIN") or shutil.which("etched"):
        return found
    raise FileNotFoundError("the program etched is not in the PATH: install it, or set ETCHED_BIN to its path")


def served(process: "subprocess.Popen[bytes]", log: Path) -> Server:
    """Waits until the server says where it serves clients."""
    end = time.monotonic() + PATIENCE
    while True:
        has_ended = process.poll() is not None
        text = log.read_text()
        if found := re.search(r'"serving client traffic (in)?securely.*"address":"(.+):(\d+)"', text):
            return Server(found[2], int(found[3]), "http" if found[1] else "https")
        if has_ended:
            raise RuntimeError(f"etched has ended:\n{text}")
        if time.monotonic() > end:
            raise TimeoutError(f"etched serves no clients after {PATIENCE} s:\n{text}")
        time.sleep(0.002)
