"""A client of etcd's JSON API, and the record of acknowledged writes. Both are on the host, so a power cut spares them."""

import base64
import contextlib
import http.client
import itertools
import json
import os
import socket
from typing import Any

from common import PATIENCE, Failure, expect
from guest import GUEST

# With the rest of its request, a value of this size is below the server's limit.
LARGE = 1_000_000


class Refused(Failure):
    """A call has got an error, or no answer."""


def encoded(data: str | bytes) -> str:
    """Bytes as JSON has them."""
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()


def below(folder: str) -> dict[str, str]:
    """The range of all keys that begin with `folder/`."""
    return {"key": encoded(f"{folder}/"), "range_end": encoded(f"{folder}0")}


class Client:
    """One connection, for one thread."""

    def __init__(self, port: int = 2379, host: str = GUEST) -> None:
        self._link = http.client.HTTPConnection(host, port, timeout=PATIENCE)
        self.headers: dict[str, str] = {}

    def _request(self, method: str, path: str, body: bytes | None) -> str:
        try:
            self._link.request(method, path, body, self.headers)
            response = self._link.getresponse()
            text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            self._link.close()
            raise Refused(f"{path}: {error!r}") from error
        if response.status != 200:
            raise Refused(f"{path}: {text}")
        return text

    def call(self, path: str, **fields: object) -> dict[str, Any]:
        """The answer to a call such as `kv/range`."""
        return json.loads(self._request("POST", f"/v3/{path}", json.dumps(fields).encode()))

    def put(self, key: str, value: bytes) -> int:
        """Writes a key, and returns the revision."""
        return int(self.call("kv/put", key=encoded(key), value=encoded(value))["header"]["revision"])

    def serves(self) -> bool:
        """Whether a linearizable read succeeds."""
        try:
            return "header" in self.call("kv/range", key=encoded("any"))
        except Refused:
            return False

    def metric(self, name: str) -> float:
        """The sum of a metric over all its labels."""
        lines = self._request("GET", "/metrics", None).splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith((f"{name} ", f"{name}{{")))

    def interrupt(self) -> None:
        """Fails the call of another thread. A machine without power closes no connection."""
        if link := self._link.sock:
            with contextlib.suppress(OSError):
                link.shutdown(socket.SHUT_RDWR)


class Ledger:
    """The writes that one store has acknowledged. Each has a new key. Threads may write at the same time."""

    def __init__(self) -> None:
        self._folder = os.urandom(4).hex()
        self._numbers = itertools.count()
        self._written: dict[str, tuple[str, int]] = {}

    def __len__(self) -> int:
        return len(self._written)

    def write(self, client: Client, count: int = 20) -> None:
        """Writes keys. Some values are longer than a block of the disk."""
        for number in itertools.islice(self._numbers, count):
            key, value = f"{self._folder}/{number}", os.urandom((20, 200, 5000)[number % 3])
            self._written[encoded(key)] = (encoded(value), client.put(key, value))

    def lost(self, client: Client) -> int:
        """How many writes the store lacks, has with another value or revision, or has applied twice."""
        rows = client.call("kv/range", **below(self._folder)).get("kvs", [])
        found = {row["key"]: (row["value"], int(row["mod_revision"])) for row in rows if row["version"] == "1"}
        return sum(found.get(key) != write for key, write in self._written.items())

    def verify(self, client: Client, when: str) -> None:
        """The store must have each write, and take another one."""
        lost = self.lost(client)
        expect(self._written and not lost, f"{lost} of {len(self)} acknowledged writes are lost {when}")
        self.write(client, 1)
