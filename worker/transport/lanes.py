"""A push stream whose frames travel on a lane (`paramserver.net.lanes`) where the server offers one.

Owns the choice between lane and gRPC, made once a stream, and which servers' lanes did not let this client through.
Invariants: a stream is on one of the two from its first frame on; how it ended is said by the gRPC call, which stands
beside the lane; at most AHEAD frames are handed over and not sent. Must not know: who leads, what a step is made of.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Protocol

from paramserver.common.errors import Refusal
from paramserver.net import lanes
from paramserver.net.lane_threads import LaneCallbacks, LaneThreads, notify
from paramserver.net.tls import Certificates
from paramserver.wire.frames import (
    BlockFrame,
    BlockStatus,
    PushFrame,
    decode_block,
    encode_push,
    join_block,
    push_header,
)
from paramserver.worker.transport.network import StreamEnded

log = logging.getLogger("paramserver")

CONNECT_S = 1.0
"""For opening a lane; a firewall that swallows the attempt costs a stream so much, once in AVOID_S."""
AVOID_S = 300.0
AVOID_FIRST_S = 5.0
"""The first failure may be a lost packet, or a server that was killed at that moment."""
BREAKS_MAX = 3
"""So many lanes in a row that open, and break before they have carried a block, count as a shut port."""
AHEAD = 2
END_S = 1.0
"""How long the gRPC call may leave open why the lane ended."""


class Call(Protocol):
    """A gRPC stream of bytes."""

    async def write(self, data: bytes) -> None:
        """Raises StreamEnded."""

    async def read(self) -> bytes | None:
        """None: the server ended it without a complaint. Raises Refusal."""

    def on_end(self, told: Callable[[], None]) -> None: ...

    def cancel(self) -> None: ...


class ShutLanes:
    """Servers whose lanes this client cannot reach; one for all streams of a client."""

    def __init__(self) -> None:
        self._until_s: dict[str, float] = {}
        self._breaks: Counter[str] = Counter()
        self._said: set[str] = set()

    def __contains__(self, address: str) -> bool:
        return time.monotonic() < self._until_s.get(address, 0.0)

    def add(self, address: str, port: int, problem: Exception) -> None:
        self._say_once(
            address,
            f"no connection to port {port} of {address} ({str(problem) or type(problem).__name__})",
            "open the port (paramserver server --lane-listen sets it)",
        )
        if address not in self:
            self._until_s[address] = time.monotonic() + (AVOID_S if address in self._until_s else AVOID_FIRST_S)

    def broke(self, address: str, port: int) -> None:
        """A lane ended before it had carried a block."""
        self._breaks[address] += 1
        if self._breaks[address] >= BREAKS_MAX:
            self.add(address, port, lanes.LaneBroken("each breaks before a block has passed"))

    def carried(self, address: str) -> None:
        """A block has passed, so earlier failures no longer count."""
        del self._breaks[address]
        if address not in self:
            self._until_s.pop(address, None)

    def none_offered(self, address: str) -> None:
        cause = f"{address} offers no connection for blocks (it is of an older release, or has too many)"
        self._say_once(address, cause, "upgrade it")

    def _say_once(self, address: str, cause: str, remedy: str) -> None:
        if address not in self._said:
            self._said.add(address)
            log.warning(
                "%s: gradients and weights go over gRPC, which is slower; %s, or say transport='grpc' to have it so",
                cause,
                remedy,
            )


class LanePushStream:
    """`paramserver.worker.transport.network.PushStream`. `address`: at which `call` reaches the server. `certificates`:
    for the lane; None: plain text."""

    def __init__(self, call: Call, address: str, shut: ShutLanes, certificates: Certificates | None = None) -> None:
        self._certificates = certificates
        self._call = call
        self._address = address
        self._shut = shut
        self._agreed = asyncio.Event()
        self._lane: LaneThreads | None = None
        self._port = 0
        self._carried = False
        """Whether a block was answered on the lane."""
        self._answers: deque[BlockFrame] = deque()
        """Filled on the lane's thread."""
        self._waits = False
        """Whether the event loop waits for an answer: otherwise the thread leaves it alone."""
        self._changed = asyncio.Event()
        self._ended = False
        self._problem: Exception | None = None
        self._handed = self._sent = 0
        """Frames: the first is counted on the event loop, the second on the lane's thread."""
        self._asked = False
        """Whether the event loop waits for room: otherwise the thread leaves it alone."""
        self._room = asyncio.Event()
        self._notify = partial(notify, asyncio.get_running_loop().call_soon_threadsafe)

    async def send(self, frame: PushFrame) -> None:
        if frame.hello is not None:
            await self._call.write(encode_push(replace(frame, hello=replace(frame.hello, lane=lanes.VERSION))))
            return
        await self._agreed.wait()
        if self._lane is None:
            await self._call.write(encode_push(frame))
            return
        while not self._ended and self._full():
            await self._room.wait()
        if self._ended:
            raise StreamEnded
        self._handed += 1
        self._lane.send(push_header(frame), frame.payload)

    def _full(self) -> bool:
        self._room.clear()
        self._asked = True  # first, so that the thread, which counts and then looks, misses no question
        self._asked = self._handed - self._sent >= AHEAD
        return self._asked

    async def receive(self) -> BlockFrame | None:
        if not self._agreed.is_set():
            first = await self._agree()
            if first is not None:
                return decode_block(first)
        if self._lane is None:
            data = await self._call.read()
            return None if data is None else decode_block(data)
        while not self._answers:
            if self._ended:
                return await self._end()
            self._changed.clear()
            self._waits = True  # first, so that the thread, which adds and then looks, misses no question
            if not self._answers:
                await self._changed.wait()
        answer = self._answers.popleft()
        if not self._carried and answer.status is not BlockStatus.STREAM_OPEN:
            self._carried = True
            self._shut.carried(self._address)
        return answer

    def cancel(self) -> None:
        if self._lane is not None:
            self._lane.close()
        self._call.cancel()

    # --- agreeing

    async def _agree(self) -> bytes | None:
        """The server's first reply, where it is no offer."""
        data = await self._call.read()
        offer = lanes.decode_offer(data) if data is not None else None
        if offer is not None:
            self._port = offer.port
            lane = await opened(self._address, offer, self._shut, self._certificates)
            if lane is not None:
                callbacks = LaneCallbacks(received=self._received, sent=self._one_sent, ended=self._lane_ended)
                self._lane = LaneThreads(lane, callbacks)
                self._lane.start()
                self._call.on_end(lane.end)
            with contextlib.suppress(StreamEnded):
                await self._call.write(lanes.encode_answer(lane is not None))
            data = None
        elif data is not None:
            self._shut.none_offered(self._address)
        self._agreed.set()
        return data

    # --- on the event loop

    async def _end(self) -> BlockFrame | None:
        """The lane ended; the call says why."""
        of_lane = True
        try:
            async with asyncio.timeout(END_S):
                while await self._call.read() is not None:
                    pass
                return None
        except TimeoutError:
            raise Refusal.from_detail("UNAVAILABLE", f"the connection broke: {self._problem}", None) from None
        except Refusal as refusal:
            of_lane = refusal.field == "lane"
            raise
        except asyncio.CancelledError:
            of_lane = False  # Another leader was announced, or the client is closing.
            raise
        finally:
            if of_lane and not self._carried:
                self._shut.broke(self._address, self._port)

    def _over(self, problem: Exception | None) -> None:
        self._ended, self._problem = True, problem
        self._changed.set()
        self._room.set()

    # --- on the lane's threads

    def _one_sent(self) -> None:
        self._sent += 1
        if self._asked:
            self._asked = False
            self._notify(self._room.set)

    def _received(self, header: bytes, payload: memoryview) -> None:
        self._answers.append(join_block(header, payload))
        if self._waits:
            self._waits = False
            self._notify(self._changed.set)

    def _lane_ended(self, problem: Exception | None) -> None:
        self._notify(partial(self._over, problem))


async def opened(
    address: str, offer: lanes.LaneOffer, shut: ShutLanes, certificates: Certificates | None
) -> lanes.Lane | None:
    """The lane that the server at this address offers. None: the way there is shut, which `shut` then knows."""
    host = address.rpartition(":")[0].strip("[]")
    opening = asyncio.ensure_future(
        asyncio.to_thread(lanes.connect, host, offer, timeout_s=CONNECT_S, certificates=certificates)
    )
    try:
        await asyncio.wait([opening])
        return opening.result()
    except OSError as error:
        shut.add(address, offer.port, error)
        return None
    except asyncio.CancelledError:
        opening.add_done_callback(_close)
        raise


def _close(opening: asyncio.Future[lanes.Lane]) -> None:
    """A lane that came when nobody wanted it any more."""
    if not opening.cancelled() and opening.exception() is None:
        opening.result().close()
