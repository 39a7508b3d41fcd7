"""Serves a push stream on a data connection (lane): passes its runs to the leader, and sends the replies.

The event loop moves the bytes of a small model itself, because that costs less than waking threads. The lane of a large
model has threads (`pool.py`), and the loop handles only references to its frames. The threads limit how many received
runs wait for the leader, and `StreamOutbox` limits the queued replies.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import partial

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.runtime.threads.mailbox import PostLetter
from paramserver.net import lanes
from paramserver.net.lane_threads import LaneCallbacks, notify
from paramserver.numerics.types import FLOAT
from paramserver.server.lanes.outbox import StreamOutbox
from paramserver.server.lanes.pool import LaneThreadPool, LaneTransport, PolledLane, on_this_loop
from paramserver.server.lanes.receiver import RunReceiver
from paramserver.server.observe.load import StreamLoad
from paramserver.server.shard.leader.streams import Stream
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.wire.runs import Reply, Run, payload_of, reply_header

log = logging.getLogger(__name__)


class PushLane:
    """Serves one push stream.

    Args:
        info: Describes the stream's shard, if this replica knows it.
        loop_bytes: The largest run that the event loop should receive or send. A larger run moves the lane to threads.
        post: Schedules functions to run in order on the event loop. Any thread may call it.
        stalled: Returns the error for a client that has stopped reading.
    """

    def __init__(
        self,
        lane: lanes.Lane,
        stream: Stream,
        outbox: StreamOutbox,
        *,
        info: ShardInfo | None,
        loop_bytes: int,
        pool: LaneThreadPool,
        post: PostLetter,
        stalled: Callable[[], Refusal],
    ) -> None:
        self._lane = lane
        self._stream = stream
        self._outbox = outbox
        self._loop_bytes = loop_bytes
        self._pool = pool
        self._notify = partial(notify, post)
        self._stalled = stalled
        self._runs = RunReceiver(lane, info).runs()
        self._arrived: deque[tuple[Run, int]] = deque()
        """The runs that wait while the leader has not admitted an earlier one (S5 one-block-order)."""
        self._is_offering = self._is_outgrown = False
        self._needs_prompt_wakeup = False
        """Whether the sending thread should wake the event loop after each reply that it has sent. If this is false,
        the loop learns of sent replies the next time that it wakes for another reason.
        """
        self._on_loop: PolledLane | None = None
        if info is not None and FLOAT.itemsize * info.starts[-1] <= loop_bytes:
            callbacks = LaneCallbacks(received=self._arrive, sent=outbox.written, ended=self._ended)
            self._on_loop = on_this_loop(lane, self._runs, callbacks)
        self._carrier: LaneTransport = self._on_loop or self._on_threads()
        self._over: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def _on_threads(self) -> LaneTransport:
        callbacks = LaneCallbacks(received=self._received, sent=self._sent, ended=self._ended)
        return self._pool.carrier(self._lane, self._runs, callbacks)

    async def serve(self, load: StreamLoad) -> None:
        """Run until the client or the leader ends the stream. If the leader ends it, `outbox.refusal` is set."""
        try:
            self._outbox.connect(self._send, self._changed, load)
            self._carrier.start()
            await self._over
        finally:
            self._outbox.close()
            self._carrier.close()

    # --- On the event loop

    def _arrive(self, run: Run, size: int) -> None:
        self._is_outgrown |= size > self._loop_bytes
        self._arrived.append((run, size))
        self._offer_arrived()

    def _offer_arrived(self) -> None:
        while self._arrived and not self._is_offering and self._outbox.has_room:
            run, size = self._arrived.popleft()
            self._is_offering = True
            self._outbox.expect(run, size)
            self._stream.offer(run, self._admitted)

    def _admitted(self) -> None:
        self._is_offering = False
        if self._is_outgrown and self._on_loop is not None and self._on_loop.detach():
            self._on_loop, self._carrier = None, self._on_threads()
            self._carrier.start()
        else:
            self._carrier.taken()
        if self._arrived:
            self._offer_arrived()

    def _send(self, reply: Reply) -> None:
        if self._on_loop is None:
            self._needs_prompt_wakeup = self._outbox.needs_prompt_wakeup
        self._carrier.send(reply_header(reply), *map(payload_of, reply.blocks))

    def _changed(self) -> None:
        """End the stream if it is finished and all replies are sent. Otherwise, the outbox may have room again."""
        self._needs_prompt_wakeup = self._outbox.needs_prompt_wakeup
        self._offer_arrived()
        if self._outbox.is_over and (self._outbox.refusal is not None or not self._arrived):
            self._lane.finish()
            self._end()

    def _refuse(self, refusal: Refusal, *, at_once: bool = False) -> None:
        self._outbox.end(refusal)
        if at_once:
            self._end()

    def _end(self) -> None:
        if not self._over.done():
            self._over.set_result(None)

    # --- On the lane's threads

    def _sent(self) -> None:
        self._notify(self._outbox.written, wake=self._needs_prompt_wakeup)

    def _received(self, run: Run, size: int) -> None:
        self._notify(partial(self._arrive, run, size))

    def _ended(self, problem: Exception | None) -> None:
        if problem is None:
            self._notify(self._outbox.finish)
        elif isinstance(problem, Refusal):
            self._notify(partial(self._refuse, problem))
        elif isinstance(problem, BlockingIOError):
            self._notify(lambda: self._refuse(self._stalled(), at_once=True))
        elif isinstance(problem, lanes.LaneBroken):
            # The error is retryable, because a proxy may have lost some of the client's bytes.
            broken = Refusal(Reason.NOT_READY, f"the data connection (lane) broke: {problem}", field="lane")
            self._notify(partial(self._refuse, broken, at_once=True))
        elif isinstance(problem, OSError):
            # The connection broke. The client will reconnect and resend its unacknowledged frames.
            self._notify(self._end)
        else:
            log.error("a lane failed", exc_info=problem)
            defect = Refusal(Reason.INTERNAL, "this is a bug in the server; see its log")
            self._notify(partial(self._refuse, defect, at_once=True))
