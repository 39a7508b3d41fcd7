"""A lookup on a real socket stops waiting for a silent server (R12 silent-servers). The simulator has no sockets."""

import asyncio
import math
import socket
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from paramserver.worker.transport.prepared_links import LaneLink, Silent

PATIENCE_S = 0.01


@pytest.fixture
def connection():
    """A socket whose peer never responds."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        yield ours


def link_on(connection):
    return LaneLink("silent:1", SimpleNamespace(connection=connection), Mock())


def test_a_blocking_lookup_leaves_a_silent_server(connection):
    link = link_on(connection)
    link.send_now(b"request", 8, PATIENCE_S)
    assert any(connection.getsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, 16)), "the next call would never return"
    with pytest.raises(Silent):
        link.receive_now(PATIENCE_S, deadline_s=math.inf)


def test_an_asyncio_lookup_leaves_a_silent_server(connection):
    async def look_up(link):
        await link.send(b"request", 8, PATIENCE_S)
        await link.receive(PATIENCE_S)

    with pytest.raises(Silent):
        asyncio.run(look_up(link_on(connection)))
