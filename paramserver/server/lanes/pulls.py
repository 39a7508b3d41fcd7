"""Sends pulled weights over data connections (lanes), which bypass gRPC and do not copy the weights.

A lane serves one pull at a time. It stays open for the client's next pull, unless the pull failed. Pulls may use only a
fraction of the node's lanes, so that the rest stay available for training. If a new pull finds that fraction used up,
the least recently used idle lane is closed to make room. If no lane is idle, or the client cannot reach the lane port,
the pull uses gRPC. `paramserver.net.lanes` describes the protocol.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from types import TracebackType
from typing import TypeAlias

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.runtime.threads.mailbox import PostLetter
from paramserver.net import lanes
from paramserver.net.lane_threads import LaneCallbacks, notify
from paramserver.server.calls.handlers import Context
from paramserver.server.lanes.listener import LaneListener
from paramserver.server.lanes.pool import LaneThreadPool
from paramserver.server.lanes.receiver import RunReceiver
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import BlockFrame, block_header, encode_block
from paramserver.wire.runs import Run

SHARE = 4
"""Pulls may use at most 1 / SHARE of a node's lanes."""

SendOffer: TypeAlias = Callable[[lanes.LaneOffer], Awaitable[None]]


class ServedPullLane:
    """The server's end of a lane for pulls. Its public methods run on the event loop.

    `post` schedules a function on that loop. `ended` is called when the lane can no longer send.
    """

    def __init__(
        self,
        lane: lanes.Lane,
        key: bytes,
        threads: LaneThreadPool,
        post: PostLetter,
        ended: Callable[[ServedPullLane], None],
    ) -> None:
        self.key = key
        self._notify = partial(notify, post)
        self._told = ended
        self._problem: Exception | None = None
        self._over = False
        self._written = asyncio.Event()
        self._queued = self._done = 0
        """The numbers of the last frame that was queued, and of the last frame that was sent."""
        callbacks = LaneCallbacks(received=_nothing_comes, sent=self._sent, ended=self._ended)
        self._threads = threads.carrier(lane, RunReceiver(lane).runs(), callbacks)
        self._threads.start()

    async def write(self, frame: BlockFrame) -> None:
        """Send a block, and return when the kernel has accepted all of it.

        Raise `TimeoutError` if the client has stopped reading, and `Refusal` if the lane broke.
        """
        await self._write(block_header(frame), frame.payload)

    async def end(self) -> None:
        """Send the frame that marks the end of the pull."""
        await self._write(*lanes.END)

    async def _write(self, header: bytes, payload: memoryview | bytes) -> None:
        if not self._over:
            self._written.clear()
            self._queued += 1
            self._threads.send(header, payload)
            await self._written.wait()
        if isinstance(self._problem, BlockingIOError):
            raise TimeoutError
        if self._over:
            raise Refusal(Reason.NOT_READY, "the data connection (lane) of this pull broke")

    def close(self) -> None:
        self._threads.close()

    def _end(self, problem: Exception | None) -> None:
        self._over, self._problem = True, problem
        self.close()
        self._written.set()
        self._told(self)

    # --- On the lane's threads

    def _sent(self) -> None:
        self._done += 1
        if self._done == self._queued:
            self._notify(self._written.set)

    def _ended(self, problem: Exception | None) -> None:
        self._notify(partial(self._end, problem))


def _nothing_comes(_run: Run, size: int) -> None:
    raise invalid("lane", "no data from the client during a pull", f"a frame with {size} bytes")


class ServedPullLanes:
    """The pool of a server's pull lanes. Use it only on the event loop."""

    def __init__(self, listener: LaneListener, post: PostLetter) -> None:
        self._listener = listener
        self._post = post
        self._most = listener.lanes_max // SHARE
        self._open: set[ServedPullLane] = set()
        self._borrowed = 0
        self._idle: dict[bytes, ServedPullLane] = {}
        """The idle lanes by key, starting with the least recently used."""

    async def take(self, key: bytes, context: Context) -> ServedPullLane | None:
        """Return the idle lane for `key`, or wait for the client to open a new lane.

        In both cases, the first reply on the gRPC call tells the client which lane is used. Return None if no lane is
        available. Raise `Refusal` if the client does not connect.
        """
        lane = self._idle.pop(key, None)
        if lane is not None:
            try:
                await context.write(lanes.encode_offer(lanes.LaneOffer(self._listener.port, key)))
            except BaseException:
                lane.close()
                raise
            return lane
        found = await self._opened(lambda offer: context.write(lanes.encode_offer(offer)))
        if found is None:
            return None
        lane = ServedPullLane(*found, self._listener.threads, self._post, self._ended)
        self._open.add(lane)
        self._listener.open += 1
        return lane

    @contextlib.asynccontextmanager
    async def borrowed(self, send_offer: SendOffer) -> AsyncGenerator[lanes.Lane | None]:
        """Yield a new lane that the caller serves itself, or None if no lane is available. Close it afterwards."""
        found = await self._opened(send_offer)
        if found is None:
            yield None
            return
        self._borrowed += 1
        self._listener.open += 1
        try:
            yield found[0]
        finally:
            self._borrowed -= 1
            self._listener.open -= 1
            found[0].close()

    async def _opened(self, send_offer: SendOffer) -> tuple[lanes.Lane, bytes] | None:
        """Offer a new lane, and return it with its key. Return None if there is no room for it."""
        if len(self._open) + self._borrowed >= self._most and self._idle:
            oldest = next(iter(self._idle.values()))
            self._ended(oldest)
            oldest.close()
        offer = self._listener.offer() if len(self._open) + self._borrowed < self._most else None
        if offer is None:
            return None
        try:
            await send_offer(offer)
            return await self._listener.opened(offer), offer.key
        except Refusal as refusal:
            # NOT_READY makes the client try another replica.
            raise Refusal(Reason.NOT_READY, refusal.message) from None
        finally:
            self._listener.withdraw(offer)

    def give_back(self, lane: ServedPullLane) -> None:
        """Keep the lane for the client's next pull."""
        if lane in self._open:
            self._idle[lane.key] = lane

    def _ended(self, lane: ServedPullLane) -> None:
        if lane in self._open:
            self._open.remove(lane)
            self._idle.pop(lane.key, None)
            self._listener.open -= 1


class PullResponses:
    """Sends the frames of one pull, over a lane if possible and otherwise over the gRPC call."""

    def __init__(
        self, request: pb.PullRequest | pb.LookupRequest, context: Context, lanes: ServedPullLanes | None
    ) -> None:
        self._request = request
        self._context = context
        self._lanes = lanes if request.lane else None
        self._lane: ServedPullLane | None = None
        self._begun = False

    async def begin(self) -> None:
        """Choose the transport. Call this just before the first frame, so that a rejected pull never takes a lane."""
        if not self._begun and self._lanes is not None:
            self._lane = await self._lanes.take(self._request.lane_key, self._context)
        self._begun = True

    async def write(self, frame: BlockFrame) -> None:
        """Send a frame. On a lane, this may raise `TimeoutError` or `Refusal`."""
        if self._lane is not None:
            await self._lane.write(frame)
        else:
            await self._context.write(encode_block(frame))

    async def __aenter__(self) -> PullResponses:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        lane = self._lane
        if lane is None or self._lanes is None:
            return
        try:
            if error is None:
                await lane.end()
                self._lanes.give_back(lane)
                lane = None
        finally:
            if lane is not None:
                lane.close()
