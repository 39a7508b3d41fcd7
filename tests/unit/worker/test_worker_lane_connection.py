"""A lookup on a real socket stops waiting for a silent server (R12 silent-servers). The simulator has no sockets."""

import asyncio
import socket
import struct
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from paramserver.worker.transport.prepared_connections import LaneConnection, Silent, Waiter

PATIENCE_S = 0.01


@pytest.fixture
def ours():
    """A socket whose peer never responds."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        yield ours


async def look_up(ours, waiter):
    connection = LaneConnection("silent:1", SimpleNamespace(connection=ours), Mock())
    await connection.send(b"request", 8, waiter)
    has_timeout = any(ours.getsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, 16))
    assert has_timeout or not waiter.blocks, "the next call would never return"
    await connection.receive(waiter)


def test_a_blocking_lookup_leaves_a_silent_server(ours):
    with pytest.raises(Silent):
        look_up(ours, Waiter(PATIENCE_S, blocks=True)).send(None)


def test_an_asyncio_lookup_leaves_a_silent_server(ours):
    with pytest.raises(Silent):
        asyncio.run(look_up(ours, Waiter(PATIENCE_S)))


def test_a_late_response_continues_where_the_lookup_stopped():
    response, waiter = struct.pack("<3Q", 24, 1, 2), Waiter(PATIENCE_S, blocks=True)
    ours, theirs = socket.socketpair()

    async def main():
        connection = LaneConnection("slow:1", SimpleNamespace(connection=ours), Mock())
        await connection.send(b"request", len(response), waiter)
        for piece in (response[:3], response[3:20]):
            theirs.sendall(piece)
            with pytest.raises(Silent):
                await connection.receive(waiter)
        theirs.sendall(response[20:])
        assert (await connection.receive(Waiter(60)), connection.owes) == (response, False)

    with ours, theirs:
        asyncio.run(main())
