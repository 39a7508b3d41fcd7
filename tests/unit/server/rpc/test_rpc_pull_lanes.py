"""The server's end of lanes on which pulls travel."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.runtime.mailbox import Mailbox
from paramserver.net import lanes
from paramserver.server.observe.counters import Counters
from paramserver.server.rpc.lane_threads import LaneThreadPool
from paramserver.server.rpc.lanes import LaneListener
from paramserver.server.rpc.pull_lanes import ServedPullLane, ServedPullLanes
from paramserver.wire.frames import BlockFrame, BlockStatus
from tests.unit.server.rpc.lanes_helpers import connected

BLOCK = BlockFrame(block=1, step=1, version=1, status=BlockStatus.VALUE, payload=bytes(1 << 20))


async def lane_of(*, stall_ms: int = 0, room: int = 0) -> tuple[lanes.Lane, ServedPullLane, asyncio.Event]:
    """The client's end, the server's, and whether that has ended."""
    client, server = connected(room=room, stall_ms=stall_ms)
    ended = asyncio.Event()
    post = Mailbox(asyncio.get_running_loop().call_soon_threadsafe).post
    return client, ServedPullLane(server, b"key", LaneThreadPool(), post, lambda _: ended.set()), ended


def test_a_client_that_reads_nothing_is_given_up() -> None:
    async def story() -> None:
        client, lane, ended = await lane_of(stall_ms=200, room=4096)

        async def write() -> None:
            while True:
                await lane.write(BLOCK)

        with pytest.raises(TimeoutError):
            await write()
        await ended.wait()
        client.close()

    asyncio.run(story())


def test_a_lane_that_breaks_has_another_replica_asked() -> None:
    async def story() -> None:
        client, lane, ended = await lane_of()
        client.end()
        client.close()
        await ended.wait()
        with pytest.raises(Refusal) as refused:
            await lane.write(BLOCK)
        assert refused.value.reason is Reason.NOT_READY

    asyncio.run(story())


def test_an_idle_lane_that_the_client_closes_leaves_no_thread() -> None:
    async def story() -> list[threading.Thread]:
        before = set(threading.enumerate())
        client, _, ended = await lane_of()
        started = [one for one in set(threading.enumerate()) - before if one.name.startswith("lane ")]
        client.close()
        await ended.wait()
        return started

    threads = asyncio.run(story())
    for thread in threads:
        thread.join(20)
    assert [thread.is_alive() for thread in threads] == [False, False]


class Client:
    """Opens each lane that it is offered."""

    def __init__(self) -> None:
        self.opened: list[Awaitable[lanes.Lane]] = []
        self.offers: list[bytes] = []

    async def write(self, data: bytes) -> None:
        offer = lanes.decode_offer(data)
        assert offer is not None
        if offer.key not in self.offers:
            self.opened.append(asyncio.create_task(asyncio.to_thread(lanes.connect, "127.0.0.1", offer, timeout_s=60)))
        self.offers.append(offer.key)


def run(story: Callable[[ServedPullLanes, Client], Awaitable[None]]) -> None:
    async def whole() -> None:
        listener, client = LaneListener(lanes_max=8, stall_ms=60_000, counters=Counters()), Client()
        listener.listen("127.0.0.1:0")
        post = Mailbox(asyncio.get_running_loop().call_soon_threadsafe).post
        try:
            await story(ServedPullLanes(listener, post), client)
        finally:
            for opened in client.opened:
                (await opened).close()
            listener.close()

    asyncio.run(whole())


def test_a_lane_serves_one_pull_after_the_other() -> None:
    async def story(served: ServedPullLanes, client: Client) -> None:
        lane = await served.take(b"", client)
        assert lane is not None
        assert await served.take(lane.key, client) is not lane, "it is in use"
        served.give_back(lane)
        assert await served.take(lane.key, client) is lane
        assert len(client.opened) == 2

    run(story)


def test_beyond_the_bound_an_idle_lane_gives_way_and_no_other() -> None:
    async def story(served: ServedPullLanes, client: Client) -> None:
        first, second = await served.take(b"", client), await served.take(b"", client)
        assert first is not None
        assert second is not None
        assert await served.take(b"", client) is None
        served.give_back(first)
        assert await served.take(b"", client) is not None
        assert (await client.opened[0]).receive() is None
        assert await served.take(first.key, client) is None, "there is no such lane any more"

    run(story)
