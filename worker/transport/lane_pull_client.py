"""Receives pulled weights over a data connection (lane), which bypasses gRPC, if the server offers one.

Each pull is still a gRPC call. An end frame on the lane marks the last block, and the call reports success or failure.
If the lane's port is unreachable, the pull is requested again over gRPC alone.

A lane stays open for IDLE_S after a pull, because a reader usually pulls again soon and a new TCP connection takes time
to reach full speed. A lane is reused only if its previous pull was received completely. `paramserver.net.lanes`
describes the protocol.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Protocol

from paramserver.common.errors import Refusal
from paramserver.net import lanes
from paramserver.net.lane_threads import LaneCallbacks, LaneThreads, notify
from paramserver.net.tls import Certificates
from paramserver.wire.frames import BlockFrame, decode_block, join_block
from paramserver.worker.transport.lane_ports import END_S, UnreachableLanePorts, opened

AHEAD = 2
"""How many received blocks may wait for the event loop."""
IDLE_S = 30.0
REST_S = 1.0
"""How long to wait for the end frame after the caller has read all the blocks that it needs."""


class Call(Protocol):
    """The gRPC call of a pull."""

    async def read(self) -> bytes | None:
        """Return the next message, or None if the call ended successfully. Raise Refusal if it failed."""

    def on_end(self, told: Callable[[], None]) -> None: ...

    def cancel(self) -> None: ...


class PullLane:
    """The client's end of a lane for pulls. It has two threads, and its public methods run on the event loop."""

    def __init__(self, lane: lanes.Lane, key: bytes) -> None:
        self.key = key
        self.carried = False
        """Whether a block has arrived on this lane."""
        self.ended = False
        self.problem: Exception | None = None
        self._frames: deque[BlockFrame | None] = deque()
        """The received frames. None marks the end of a pull."""
        self._changed = asyncio.Event()
        self._notify = partial(notify, asyncio.get_running_loop().call_soon_threadsafe)
        self._threads = LaneThreads(lane, LaneCallbacks(received=self._received, ended=self._ended), ahead=AHEAD)
        self._threads.start()

    async def next(self) -> BlockFrame | None:
        """Return the next block, or None at the end of the pull. Raise `LaneBroken` if the lane has ended."""
        while not self._frames:
            if self.ended:
                raise lanes.LaneBroken(str(self.problem or "the data connection was closed"))
            self._changed.clear()
            await self._changed.wait()
        self._threads.taken()
        return self._frames.popleft()

    def close(self) -> None:
        self._threads.close()

    # --- On the lane's threads

    def _received(self, header: bytes, payload: memoryview) -> None:
        self._notify(partial(self._add, join_block(header, payload) if header else None))

    def _ended(self, problem: Exception | None) -> None:
        self._notify(partial(self._end, problem))

    # --- On the event loop

    def _add(self, frame: BlockFrame | None) -> None:
        self._frames.append(frame)
        self._changed.set()

    def _end(self, problem: Exception | None) -> None:
        self.ended, self.problem = True, problem
        self._changed.set()


class PullLanes:
    """The pool of pull lanes of one client."""

    def __init__(self, unreachable: UnreachableLanePorts, certificates: Certificates | None) -> None:
        self._unreachable = unreachable
        self._certificates = certificates
        self._idle: dict[str, dict[PullLane, asyncio.TimerHandle]] = {}
        """Maps each server address to its idle lanes and the timers that will close them."""
        self._resting: set[asyncio.Task[None]] = set()

    async def frames(self, address: str, ask: Callable[[int, bytes], Call]) -> AsyncGenerator[BlockFrame]:
        """Yield the blocks of one pull. Raise `Refusal` if it fails.

        `ask(version, key)` starts the gRPC call. `version` is the lane protocol version, or 0 to use gRPC alone. `key`
        identifies an idle lane to reuse, or is empty.
        """
        lane = self._take(address)
        call = ask(lanes.VERSION, lane.key if lane is not None else b"")
        # From now on, the lane may hold unread blocks, so it must not be reused unless the pull completes. The server
        # may send blocks as soon as it receives the key, even if the client never reads the server's offer of the lane.
        used, waited_for = True, False
        offer = None
        try:
            data = await call.read()
            offer = lanes.decode_offer(data) if data is not None else None
            if offer is not None:
                if lane is None or lane.key != offer.key:
                    unknown, lane = lane, None
                    if unknown is not None:
                        unknown.close()
                    lane = await self._opened(address, offer)
                if lane is None:
                    call.cancel()
                    call = ask(0, b"")
                    data = await call.read()
            if offer is None or lane is None:
                used = False
                while data is not None:
                    yield decode_block(data)
                    data = await call.read()
                return
            while (frame := await lane.next()) is not None:
                if len(frame.payload):
                    self._unreachable.carried(address)
                    lane.carried = True
                waited_for = True
                yield frame
                waited_for = False
            await call.read()
            used = False
        except lanes.LaneBroken as broken:
            if offer is not None and lane is not None and not lane.carried:
                self._unreachable.broke(address, offer.port)
            raise await _why(call, broken) from None
        finally:
            if lane is not None and waited_for:
                # The caller stopped before the end frame. Read that frame in the background, so that the lane can be
                # reused.
                self._rest(address, lane, call)
            else:
                call.cancel()
                if lane is not None:
                    self._give(address, lane, well=not used)

    async def _opened(self, address: str, offer: lanes.LaneOffer) -> PullLane | None:
        lane = await opened(address, offer, self._unreachable, self._certificates)
        return None if lane is None else PullLane(lane, offer.key)

    def _rest(self, address: str, lane: PullLane, call: Call) -> None:
        async def wait_for_end() -> None:
            well = False
            try:
                with contextlib.suppress(TimeoutError, lanes.LaneBroken, Refusal):
                    async with asyncio.timeout(REST_S):
                        well = await lane.next() is None and await call.read() is None
            finally:
                call.cancel()
                self._give(address, lane, well=well)

        task = asyncio.create_task(wait_for_end(), name="end of a pull")
        self._resting.add(task)
        task.add_done_callback(self._resting.discard)

    # --- Idle lanes

    def _take(self, address: str) -> PullLane | None:
        idle = self._idle.get(address, {})
        while idle:
            lane, end = idle.popitem()
            end.cancel()
            if not lane.ended:
                return lane
            lane.close()
        return None

    def _give(self, address: str, lane: PullLane, *, well: bool) -> None:
        if not well or lane.ended:
            lane.close()
            return
        end = asyncio.get_running_loop().call_later(IDLE_S, self._drop, address, lane)
        self._idle.setdefault(address, {})[lane] = end

    def _drop(self, address: str, lane: PullLane) -> None:
        del self._idle[address][lane]
        lane.close()

    async def close(self) -> None:
        resting = tuple(self._resting)
        for task in resting:
            task.cancel()
        await asyncio.gather(*resting, return_exceptions=True)
        for address in self._idle:
            while (lane := self._take(address)) is not None:
                lane.close()


async def _why(call: Call, broken: lanes.LaneBroken) -> Refusal:
    """Return the refusal that explains a broken lane, preferring the error of the gRPC call."""
    try:
        async with asyncio.timeout(END_S):
            while await call.read() is not None:
                pass
    except TimeoutError:
        pass
    except Refusal as refusal:
        return refusal
    return Refusal.from_detail("UNAVAILABLE", f"the connection broke: {broken}", None)
