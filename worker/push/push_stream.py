"""Carries one push stream on a data connection (lane) if the server offers one, and otherwise on its gRPC call.

The stream starts as a gRPC call, on which both sides agree on the lane. If they use the lane, the call stays open and
reports how the stream ended. The frames are the same either way. `paramserver.net.lanes` describes the protocol.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from functools import partial

from paramserver.common.errors import Refusal
from paramserver.net import lanes
from paramserver.net.lane_threads import notify
from paramserver.wire.frames import Hello, encode_hello
from paramserver.wire.runs import decode_reply, encode_run
from paramserver.worker.concurrency.tasks import first_of
from paramserver.worker.transport.lane_ports import END_S, LanePort, opened
from paramserver.worker.transport.network import Conversation, PushCall, StreamEnded
from paramserver.worker.transport.push_lane import PushLane


class PushStream:
    """Any thread may call `wake` and `send_here`. The other methods run on the client's event loop."""

    def __init__(self, call: PushCall, conversation: Conversation) -> None:
        self._call, self._conversation = call, conversation
        self._loop = asyncio.get_running_loop()
        self._has_work = asyncio.Event()
        self._is_closed = False
        self.lane: PushLane | None = None

    def wake(self) -> None:
        """Send what has become ready, in the background."""
        if self.lane is not None:
            self.lane.wake()
        else:
            self._loop.call_soon_threadsafe(self._wake_on_loop)

    def _wake_on_loop(self) -> None:
        self._has_work.set()
        if self.lane is not None:  # Its thread can handle the first reply before `self.lane` is set.
            self.lane.wake()

    def send_here(self) -> None:
        """Like `wake`, but begin on this thread if that is possible."""
        if self.lane is not None:
            self.lane.send_here()
        else:
            self.wake()

    def close(self) -> None:
        """End the stream immediately. No reply is handled afterwards. The caller must cancel `run` too."""
        self._is_closed = True
        if self.lane is not None:
            self.lane.close()
        self._call.cancel()

    async def run(self, hello: Hello) -> None:
        """Return when the server ends the stream without an error. Raises `Refusal`, or the conversation's error."""
        call, port = self._call, self._call.lane_port
        await self._write(encode_hello(hello if port is None else replace(hello, lane=lanes.VERSION)))
        data = await call.read()
        if port is not None and data is not None:
            if (offer := lanes.decode_offer(data)) is None:
                port.unreachable.none_offered(port.address)
            elif (lane := await opened(port.address, offer, port.unreachable, port.certificates)) is not None:
                await self._run_lane(lane, port, offer)
                return
            else:
                await self._write(lanes.encode_answer(False))
                data = await call.read()
        await first_of(self._read_replies(data), self._write_runs())

    async def _write(self, data: bytes) -> None:
        with contextlib.suppress(StreamEnded):  # The next read reports the reason.
            await self._call.write(data)

    # --- On the gRPC call

    async def _read_replies(self, data: bytes | None) -> None:
        while data is not None and not self._is_closed:
            self._conversation.received(decode_reply(data))
            data = await self._call.read()

    async def _write_runs(self) -> None:
        sent = None
        with contextlib.suppress(StreamEnded):
            while True:
                self._has_work.clear()
                while (frames := self._conversation.frames_after(sent, self._call.run_bytes)) is not None:
                    sent = frames
                    for run in frames.runs:
                        await self._call.write(encode_run(run))
                await self._has_work.wait()
        await asyncio.sleep(END_S)  # The reader usually reports the reason before then.

    # --- On a lane

    async def _run_lane(self, connection: lanes.Lane, port: LanePort, offer: lanes.LaneOffer) -> None:
        problems: asyncio.Queue[Exception] = asyncio.Queue()

        def ended(problem: Exception) -> None:
            notify(self._loop.call_soon_threadsafe, partial(problems.put_nowait, problem))

        lane = self.lane = PushLane(connection, self._conversation, ended)
        await self._write(lanes.encode_answer(True))
        outcome = asyncio.create_task(self._outcome())
        outcome.add_done_callback(lambda _: lane.end())
        is_at_fault = False
        try:
            if not isinstance(problem := await problems.get(), OSError | Refusal):
                raise problem
            await asyncio.wait([outcome], timeout=END_S)
            if not outcome.done():
                is_at_fault = True
                raise Refusal.from_detail("UNAVAILABLE", f"the connection broke: {problem}", None)
            refusal = outcome.result()
            is_at_fault = refusal is None or refusal.field == "lane"
            if refusal is not None:
                raise refusal
        finally:
            outcome.cancel()
            if lane.replies > 1:  # The first reply only opens the stream.
                port.unreachable.carried(port.address)
            elif is_at_fault:
                port.unreachable.broke(port.address, offer.port)

    async def _outcome(self) -> Refusal | None:
        """Wait for the end of the gRPC call, and return its error."""
        try:
            while await self._call.read() is not None:
                pass
        except Refusal as refusal:
            return refusal
        return None
