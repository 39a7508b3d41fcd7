"""Sends the blocks of pulls on lanes (`paramserver.net.lanes`), from where they lie.

Owns the lanes that clients keep open between two pulls. Invariants: one pull at a time has a lane, and a lane whose
pull did not end well is closed; most lanes of a node are left for training, and one that no pull uses gives way to the
next; beyond that, and for clients that cannot get there, blocks go over gRPC. Must not know: versions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from types import TracebackType

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.runtime.mailbox import PostLetter
from paramserver.net import lanes
from paramserver.net.lane_threads import LaneCallbacks, notify
from paramserver.server.rpc.calls import Context
from paramserver.server.rpc.lane_threads import LaneThreadPool
from paramserver.server.rpc.lanes import LaneListener
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import BlockFrame, block_header, encode_block

SHARE = 4
"""One in so many lanes of a node may be for pulls."""


class ServedPullLane:
    """Used on the event loop. `post`: runs a function there. `ended`: told when no more can be sent."""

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
        self._threads = threads.carrier(
            lane, LaneCallbacks(received=_nothing_comes, sent=self._sent, ended=self._ended)
        )
        self._threads.start()

    async def write(self, frame: BlockFrame) -> None:
        """Returns when the kernel has all of it. Raises `TimeoutError` for a client that reads nothing, `Refusal`."""
        await self._write(block_header(frame), frame.payload)

    async def end(self) -> None:
        """Tell the client that these were all blocks."""
        await self._write(*lanes.END)

    async def _write(self, header: bytes, payload: memoryview | bytes) -> None:
        if not self._over:
            self._written.clear()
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

    # --- on its threads

    def _sent(self) -> None:
        self._notify(self._written.set)

    def _ended(self, problem: Exception | None) -> None:
        self._notify(partial(self._end, problem))


def _nothing_comes(header: bytes, payload: memoryview) -> None:
    raise invalid("lane", "nothing from a client that pulls", f"{len(header) + len(payload)} bytes")


class ServedPullLanes:
    """Used on the event loop only."""

    def __init__(self, listener: LaneListener, post: PostLetter) -> None:
        self._listener = listener
        self._post = post
        self._most = listener.lanes_max // SHARE
        self._open: set[ServedPullLane] = set()
        self._idle: dict[bytes, ServedPullLane] = {}
        """By key; the one that was used longest ago first."""

    async def take(self, key: bytes, context: Context) -> ServedPullLane | None:
        """The lane of that key, or one that the client opens now, told to the client as its first reply. None: there is
        none to spare. Raises `Refusal`."""
        lane = self._idle.pop(key, None)
        if lane is not None:
            try:
                await context.write(lanes.encode_offer(lanes.LaneOffer(self._listener.port, key)))
            except BaseException:
                lane.close()
                raise
            return lane
        if len(self._open) >= self._most and self._idle:
            oldest = next(iter(self._idle.values()))
            self._ended(oldest)
            oldest.close()
        offer = self._listener.offer() if len(self._open) < self._most else None
        if offer is None:
            return None
        try:
            await context.write(lanes.encode_offer(offer))
            opened = await self._listener.opened(offer)
        except Refusal as refusal:
            raise Refusal(Reason.NOT_READY, refusal.message) from None  # another replica may be reached
        finally:
            self._listener.withdraw(offer)
        lane = ServedPullLane(opened, offer.key, self._listener.threads, self._post, self._ended)
        self._open.add(lane)
        self._listener.open += 1
        return lane

    def give_back(self, lane: ServedPullLane) -> None:
        """The client may use it for its next pull."""
        if lane in self._open:
            self._idle[lane.key] = lane

    def _ended(self, lane: ServedPullLane) -> None:
        if lane in self._open:
            self._open.remove(lane)
            self._idle.pop(lane.key, None)
            self._listener.open -= 1


class PullResponses:
    """The way of one pull's frames to its client. `lanes` None: its call."""

    def __init__(
        self, request: pb.PullRequest | pb.LookupRequest, context: Context, lanes: ServedPullLanes | None
    ) -> None:
        self._request = request
        self._context = context
        self._lanes = lanes if request.lane else None
        self._lane: ServedPullLane | None = None
        self._begun = False

    async def begin(self) -> None:
        """Before the first frame: a pull that is refused needs no lane."""
        if not self._begun and self._lanes is not None:
            self._lane = await self._lanes.take(self._request.lane_key, self._context)
        self._begun = True

    async def write(self, frame: BlockFrame) -> None:
        """Raises `TimeoutError` and `Refusal`."""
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
