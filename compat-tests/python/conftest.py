"""Every test runs on both servers, each time on a fresh one."""

from collections.abc import Iterator

import pytest

import slots
from server import KINDS, Server


@pytest.fixture(autouse=True)
def admission() -> Iterator[None]:
    """Waits for room for a server, before the other fixtures start."""
    with slots.acquire(1):
        yield


@pytest.fixture(params=KINDS)
def server(request):
    """A running server of each kind."""
    running = Server(request.param)
    yield running
    running.close()
