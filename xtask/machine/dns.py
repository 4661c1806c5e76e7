"""The name server of the pods, in place of CoreDNS. It has only records of the type A, and no cache."""

import contextlib
import socket
import socketserver
import struct
import threading
from collections.abc import Callable, Iterator

from guest import HOST

HEADER_BYTES = 12
TYPE_A = b"\0\1"
NOERROR, NXDOMAIN = 0x8580, 0x8583
Lookup = Callable[[str], list[str]]


def build_response(query: bytes, lookup: Lookup) -> bytes:
    """The response to a query with one question, in the format of RFC 1035."""
    offset, labels = HEADER_BYTES, []
    while length := query[offset]:
        labels.append(query[offset + 1:offset + 1 + length].decode())
        offset += 1 + length
    addresses = lookup(".".join(labels))
    # Each record points to the name in the question, and is valid for a second.
    record_header = struct.pack(">HHHIH", 0xC000 | HEADER_BYTES, 1, 1, 1, 4)
    records = [record_header + socket.inet_aton(address) for address in addresses if query[offset + 1:offset + 3] == TYPE_A]
    header = query[:2] + struct.pack(">5H", NOERROR if addresses else NXDOMAIN, 1, len(records), 0, 0)
    return header + query[HEADER_BYTES:offset + 5] + b"".join(records)


@contextlib.contextmanager
def serving(lookup: Lookup) -> Iterator[None]:
    """Answers queries in a thread."""
    class Handler(socketserver.DatagramRequestHandler):
        def handle(self) -> None:
            self.wfile.write(build_response(self.rfile.read(), lookup))

    with socketserver.UDPServer((HOST, 53), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
