"""The server side of the data connections (lanes) that carry pulls."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.runtime.threads.mailbox import Mailbox
from paramserver.net import lanes
from paramserver.server.lanes.listener import LaneListener
from paramserver.server.lanes.pool import LaneThreadPool
from paramserver.server.lanes.pulls import ServedPullLane, ServedPullLanes
from paramserver.server.observe.counters import Counters
from paramserver.wire.frames import BlockFrame, BlockStatus
from tests.unit.server.lanes.lanes_helpers import connected

BLOCK = BlockFrame(block=1, step=1, version=1, status=BlockStatus.VALUE, payload=bytes(1 << 20))


async def lane_of(*, stall_ms: int = 0, room: int = 0) -> tuple[lanes.Lane, ServedPullLane, asyncio.Event]:
    """Return the client's lane, the server's lane, and an event that is set when the server's lane ends."""
    client, server = connected(room=room, stall_ms=stall_ms)
    ended = asyncio.Event()
    post = Mailbox(asyncio.get_running_loop().call_soon_threadsafe).post
    return client, ServedPullLane(server, b"key", LaneThreadPool(), post, lambda _: ended.set()), ended


def test_write_times_out_when_the_client_stops_reading() -> None:
    """The server writes blocks until the socket's buffers are full. The write raises TimeoutError, and the lane
    ends.
    """

    async def scenario() -> None:
        client, lane, ended = await lane_of(stall_ms=200, room=4096)

        async def write() -> None:
            while True:
                await lane.write(BLOCK)

        with pytest.raises(TimeoutError):
            await write()
        await ended.wait()
        client.close()

    asyncio.run(scenario())


def test_write_to_a_broken_lane_raises_not_ready() -> None:
    """The client has closed the lane. NOT_READY makes a client try another replica."""

    async def scenario() -> None:
        client, lane, ended = await lane_of()
        client.end()
        client.close()
        await ended.wait()
        with pytest.raises(Refusal) as raised:
            await lane.write(BLOCK)
        assert raised.value.reason is Reason.NOT_READY

    asyncio.run(scenario())


def test_both_lane_threads_exit_when_the_client_closes_an_idle_lane() -> None:
    async def scenario() -> list[threading.Thread]:
        before = set(threading.enumerate())
        client, _, ended = await lane_of()
        started = [running for running in set(threading.enumerate()) - before if running.name.startswith("lane ")]
        client.close()
        await ended.wait()
        return started

    threads = asyncio.run(scenario())
    for thread in threads:
        thread.join(20)
    assert [thread.is_alive() for thread in threads] == [False, False]


class Client:
    """A mock client that opens each lane that it is offered."""

    def __init__(self) -> None:
        self.opened: list[Awaitable[lanes.Lane]] = []
        self.offers: list[bytes] = []

    async def write(self, data: bytes) -> None:
        offer = lanes.decode_offer(data)
        assert offer is not None
        if offer.key not in self.offers:
            self.opened.append(asyncio.create_task(asyncio.to_thread(lanes.connect, "127.0.0.1", offer, timeout_s=60)))
        self.offers.append(offer.key)


def run(scenario: Callable[[ServedPullLanes, Client], Awaitable[None]]) -> None:
    async def main() -> None:
        listener, client = LaneListener(lanes_max=8, stall_ms=60_000, counters=Counters()), Client()
        listener.listen("127.0.0.1:0")
        post = Mailbox(asyncio.get_running_loop().call_soon_threadsafe).post
        try:
            await scenario(ServedPullLanes(listener, post), client)
        finally:
            for opened in client.opened:
                (await opened).close()
            listener.close()

    asyncio.run(main())


def test_lane_is_reused_only_after_its_pull_has_finished() -> None:
    """Requesting a busy lane by its key opens a second lane. After the first is returned, the same request reuses
    it.
    """

    async def scenario(served: ServedPullLanes, client: Client) -> None:
        lane = await served.take(b"", client)
        assert lane is not None
        assert await served.take(lane.key, client) is not lane, "a busy lane must not be reused"
        served.give_back(lane)
        assert await served.take(lane.key, client) is lane
        assert len(client.opened) == 2

    run(scenario)


def test_only_an_idle_lane_is_evicted_at_the_limit() -> None:
    """While both allowed lanes are busy, a third is denied. Once one is idle, it is closed to make room."""

    async def scenario(served: ServedPullLanes, client: Client) -> None:
        first, second = await served.take(b"", client), await served.take(b"", client)
        assert first is not None
        assert second is not None
        assert await served.take(b"", client) is None
        served.give_back(first)
        assert await served.take(b"", client) is not None
        assert (await client.opened[0]).receive() is None
        assert await served.take(first.key, client) is None, "an evicted lane must not be reused"

    run(scenario)
