"""A client of etcd's JSON API, and the record of acknowledged writes. Both are on the host, so they survive a power cut."""

import base64
import contextlib
import http.client
import itertools
import json
import os
import socket
from typing import Any

from common import TIMEOUT, Failure, expect
from guest import GUEST

# With the rest of its request, a value of this size is below the server's limit.
LARGE = 1_000_000


class RequestError(Failure):
    """A request failed or received no response."""


def encoded(data: str | bytes) -> str:
    """Encodes bytes in base64, as the JSON API requires."""
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()


def prefix_range(prefix: str) -> dict[str, str]:
    """The range of all keys that begin with `prefix/`."""
    return {"key": encoded(f"{prefix}/"), "range_end": encoded(f"{prefix}0")}


class Client:
    """One connection, for one thread."""

    def __init__(self, port: int = 2379, host: str = GUEST) -> None:
        self._connection = http.client.HTTPConnection(host, port, timeout=TIMEOUT)
        self.headers: dict[str, str] = {}

    def _request(self, method: str, path: str, body: bytes | None) -> str:
        try:
            self._connection.request(method, path, body, self.headers)
            response = self._connection.getresponse()
            text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            self._connection.close()
            raise RequestError(f"{path}: {error!r}") from error
        if response.status != 200:
            raise RequestError(f"{path}: {text}")
        return text

    def call(self, path: str, **fields: object) -> dict[str, Any]:
        """Returns the response to a call such as `kv/range`."""
        return json.loads(self._request("POST", f"/v3/{path}", json.dumps(fields).encode()))

    def put(self, key: str, value: bytes) -> int:
        """Writes a key, and returns the revision."""
        return int(self.call("kv/put", key=encoded(key), value=encoded(value))["header"]["revision"])

    def is_serving(self) -> bool:
        """Whether a linearizable read succeeds."""
        try:
            return "header" in self.call("kv/range", key=encoded("any"))
        except RequestError:
            return False

    def metric(self, name: str) -> float:
        """The sum of a metric over all its labels."""
        lines = self._request("GET", "/metrics", None).splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith((f"{name} ", f"{name}{{")))

    def interrupt(self) -> None:
        """Aborts another thread's call, because a machine that loses power does not close its connections."""
        if sock := self._connection.sock:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)


class Ledger:
    """The writes that one store has acknowledged. Each has a new key. Threads may write at the same time."""

    def __init__(self) -> None:
        self._prefix = os.urandom(4).hex()
        self._numbers = itertools.count()
        self._written: dict[str, tuple[str, int]] = {}

    def __len__(self) -> int:
        return len(self._written)

    def write(self, client: Client, count: int = 20) -> None:
        """Writes keys. Some values are longer than a block of the disk."""
        for number in itertools.islice(self._numbers, count):
            key, value = f"{self._prefix}/{number}", os.urandom((20, 200, 5000)[number % 3])
            self._written[encoded(key)] = (encoded(value), client.put(key, value))

    def count_lost(self, client: Client) -> int:
        """Counts the writes that are missing, have the wrong value or revision, or were applied twice."""
        rows = client.call("kv/range", **prefix_range(self._prefix)).get("kvs", [])
        found = {row["key"]: (row["value"], int(row["mod_revision"])) for row in rows if row["version"] == "1"}
        return sum(found.get(key) != write for key, write in self._written.items())

    def verify(self, client: Client, when: str) -> None:
        """Checks that the store has every acknowledged write, and accepts a new one."""
        lost = self.count_lost(client)
        expect(self._written and not lost, f"{lost} of {len(self)} acknowledged writes were lost {when}")
        self.write(client, 1)
