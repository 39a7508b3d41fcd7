"""Tests the data connection (lane) that a client reuses between pulls. The test acts as the server."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Iterator

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.net import lanes
from paramserver.wire.frames import BlockFrame, BlockStatus, block_header
from paramserver.worker.transport.lane_ports import UnreachableLanePorts
from paramserver.worker.transport.lane_pull_client import AHEAD, PullLane, PullLanes
from tests.unit.worker.pull_lanes_helpers import ADDRESS, KEY, Call

HEADER = block_header(BlockFrame(block=0, step=0, version=1, status=BlockStatus.APPLIED))


@pytest.fixture
def ends() -> Iterator[tuple[lanes.Lane, lanes.Lane]]:
    """The client's and the server's ends of one lane."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        client = socket.create_connection(listening.getsockname())
        with listening.accept()[0] as server:
            yield lanes.Lane(client), lanes.Lane(server)


@pytest.mark.parametrize("error", [asyncio.CancelledError(), Refusal(Reason.NOT_READY, "the connection broke")])
def test_lane_is_not_reused_after_a_pull_fails_before_its_first_reply(
    ends: tuple[lanes.Lane, lanes.Lane], error: BaseException
) -> None:
    """The next pull must not offer the same lane. Blocks left in it could be mistaken for another model's weights."""
    keys, calls = [], [Call(), Call(error), Call()]

    def ask(_version: int, key: bytes) -> Call:
        keys.append(key)
        return calls.pop(0)

    async def main() -> None:
        kept = PullLanes(UnreachableLanePorts(), None)
        kept._give(ADDRESS, PullLane(ends[0], KEY), well=True)
        await anext(kept.frames(ADDRESS, ask), None)
        with pytest.raises(type(error)):
            await anext(kept.frames(ADDRESS, ask))
        await anext(kept.frames(ADDRESS, ask), None)
        await kept.close()

    asyncio.run(main())
    assert keys == [KEY, KEY, b""]


@pytest.mark.timeout(10)
def test_closing_a_lane_stops_its_threads_despite_unread_blocks(ends: tuple[lanes.Lane, lanes.Lane]) -> None:
    """The server sends more blocks than the lane reads ahead. Both lane threads still exit after `close`."""

    async def main() -> set[threading.Thread]:
        for _ in range(AHEAD + 5):
            ends[1].send(HEADER, b"")
        before = set(threading.enumerate())
        lane = PullLane(ends[0], KEY)
        started = {thread for thread in set(threading.enumerate()) - before if thread.name.startswith("lane ")}
        await lane.next()
        lane.close()
        return started

    threads = asyncio.run(main())
    assert len(threads) == 2
    for thread in threads:
        thread.join()
