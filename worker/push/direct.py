"""Sends a small asynchronous push from the script's thread, and finishes it on the thread that receives the response.

For such a push, the tasks, timers and wake-ups of the event loop cost more than everything else. A direct push is still
an ordinary step on the ordinary stream, and only the first attempt bypasses the loop. The loop *adopts* the push, and
continues it like any other step, in these cases:

- The stream ends, or a response is not a plain acknowledgement.
- Another call on the loop waits for the step, or the handle fails or closes.
- The push takes longer than WATCH_S, so that its timeout and the diagnosis of its delay must begin.

One lock decides whether the receiving thread or the loop handles a response.

Waking another thread costs much too. If the script waited for its last push, the lane's receiving thread therefore
rests, and the script's thread receives the next response itself. Whatever else needs a response wakes that thread.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, TypeVar

from paramserver.errors import ParameterServerError
from paramserver.wire.frames import BlockFrame, BlockStatus
from paramserver.worker.concurrency.event_loop import LoopTask, LoopThread
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.push.flight import StepInFlight
from paramserver.worker.push.group_step import GroupStep
from paramserver.worker.push.stream import GroupPusher
from paramserver.worker.transport.lane_push_client import LanePushStream

T = TypeVar("T")

WATCH_S = 0.25
"""How often the event loop looks for a slow push. It adopts the push at the second look."""
TIMEOUT_S_MIN = 4 * WATCH_S
"""A push with a shorter timeout starts on the event loop, which alone can end it in time."""


class DirectTask(LoopTask[T]):
    """The job of a direct push. `coroutine` runs only if the loop adopts the push, and else `result_of` is used."""

    flight: StepInFlight
    end_step: Callable[[StepInFlight], None]
    pusher: DirectPusher
    stream: LanePushStream | None = None
    is_awaited = False
    is_finished = False
    """Whether the push has ended without the loop. `value` is then its result."""
    value: T

    def __init__(
        self, thread: LoopThread, coroutine: Coroutine[Any, Any, T], result_of: Callable[[StepInFlight], T]
    ) -> None:
        super().__init__(thread, coroutine, coroutine)
        self._result_of = result_of

    def finish(self) -> None:
        self.end_step(self.flight)
        self.value = self._result_of(self.flight)
        self.settle(self.value)
        self.is_finished = True
        self._coroutine.close()

    def begin(self) -> None:
        if not super().done():  # Ctrl-C can interrupt `finish` after it has set the result.
            super().begin()

    def receive(self, timeout_s: float) -> None:
        """Receive the responses on this thread, or else have the lane's thread do so."""
        self.is_awaited = True
        self._receive(timeout_s)
        if not self.is_finished:
            self._wake_receiver()

    def _receive(self, timeout_s: float) -> None:
        stream = self.stream
        while not self.is_finished and stream is not None and stream.receive_here(timeout_s):
            pass

    def _wake_receiver(self) -> None:
        if self.stream is not None:
            self.stream.wake_receiver()

    def done(self) -> bool:
        """Also receive the responses that have arrived, because the lane's thread may be resting."""
        if not self.is_finished and not super().done():
            self._receive(0)
            if not self.is_finished:
                self._wake_receiver()
        return self.is_finished or super().done()

    def when_done(self, function: Callable[[], Any]) -> None:
        super().when_done(function)
        if not self.is_finished:
            self._wake_receiver()

    def call_back(self, function: Callable[[], Any]) -> None:
        if self.done():
            self._thread.call_back(function)
        else:  # A callback must not run on the receiving thread, which its next push needs.
            self.when_done(lambda: self._thread.call_soon(partial(self._thread.call_back, function)))

    def _cancel(self) -> None:
        if not self.done():
            self.pusher.adopt()
        super()._cancel()


class DirectFuture(Future[T]):
    """The future of a direct push. The thread that waits for it receives the response, if it may block."""

    _job: DirectTask[T]

    def _wait(self, timeout: float | None) -> T:
        job = self._job
        self._check()
        if not job.is_finished and (timeout is None or timeout >= TIMEOUT_S_MIN) and not job.own_thread:
            job.receive(WATCH_S)
        return job.value if job.is_finished else super()._wait(timeout)


class _Outcome(asyncio.Future[None]):
    """`StepInFlight.done` of a direct push. Only the loop can wake a waiter, so the first waiter adopts the push."""

    adopt: Callable[[], None]

    def add_done_callback(self, *arguments: Any, **options: Any) -> None:
        self.adopt()
        super().add_done_callback(*arguments, **options)


class DirectPusher(GroupPusher):
    """The pusher of an asynchronous model that one group stores."""

    def __init__(self, group: int, **parts: Any) -> None:
        super().__init__(group, **parts)
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._direct: DirectTask[Any] | None = None
        """The task of the push in flight, until it is finished or adopted."""
        self._listened: LanePushStream | None = None
        """The stream whose receiving thread handles that push."""
        self._last_stream: LanePushStream | None = None
        self._sent = 0
        self._watching = False

    # --- on the script's thread

    @property
    def is_ready(self) -> bool:
        """Whether the open stream can take a direct push."""
        return self._ready_stream() is not None

    def _ready_stream(self) -> LanePushStream | None:
        stream: LanePushStream | None = getattr(self._open, "lane", None)
        return stream if self._bundles and stream is not None and stream.has_lane else None

    def new_outcome(self) -> asyncio.Future[None]:
        outcome = _Outcome(loop=self._loop)
        outcome.adopt = self.adopt
        return outcome

    def send(self, step: GroupStep, task: DirectTask[Any], enter: Callable[[], None]) -> None:
        """Send the step as a bundle. `enter` makes it the engine's step in flight."""
        task.pusher, stream = self, None
        try:
            with self._lock:
                self._direct, self._paused = task, False
                enter()
                if (stream := self._ready_stream()) is not None:
                    task.stream = stream
                    self._send_on(stream, step)
        except BaseException:  # After Ctrl-C, the stream may have only a part of the bundle.
            self._loop.call_soon_threadsafe(self._start_over, step, enter)
            raise
        if stream is None:
            self._loop.call_soon_threadsafe(self._start_over, step, enter)

    def _send_on(self, stream: LanePushStream, step: GroupStep) -> None:
        frames = step.bundle()
        self._begun = step  # The loop may be awake, and must not begin the step again.
        self._step = step
        self._listened = self._last_stream = stream
        stream.listener = self._received
        self._sent += 1
        if not self._watching:
            self._watching = True
            self._loop.call_soon_threadsafe(self._watch, None)
        stream.send_now(frames)

    # --- on the thread that receives

    def _received(self, frame: BlockFrame) -> bool:
        """Handle a plain acknowledgement and return True. Otherwise, leave it and all later responses to the loop."""
        with self._lock:
            task, step = self._direct, self._step
            if task is None or step is None or (stream := self._listened) is None:
                return False
            if not _acknowledges(step, frame):
                self._stop_listening()
                stream.wake_receiver()
                return False
            if not step.complete:
                return True
            self._stop_listening()
            self._step = None
            if step.without_weights:
                self._loop.call_soon_threadsafe(self.adopt)
                return True
            if task.is_awaited:
                stream.rest_receiver()
            task.finish()
            self._direct = None
        return True

    def _stop_listening(self) -> None:
        if self._listened is not None:
            self._listened.listener = None
            self._listened = None

    # --- on the event loop

    def adopt(self) -> None:
        """Continue the direct push, if there is one, on the event loop."""
        with self._lock:
            self._stop_listening()
            task, self._direct = self._direct, None
            if self._last_stream is not None:
                self._last_stream.wake_receiver()
        if task is None:
            return
        task.begin()
        # The step may lack some weights, or Ctrl-C may have interrupted its end.
        if task.flight.parts[self.group].complete and not task.flight.done.done():
            self._step = None
            self._owner.group_complete(self.group)

    def _handle(self, frame: BlockFrame) -> None:
        self.adopt()
        super()._handle(frame)

    def _stream_ended(self) -> None:
        with self._lock:
            super()._stream_ended()
        self.adopt()

    def _start_over(self, step: GroupStep, enter: Callable[[], None]) -> None:
        self.adopt()
        if not step.complete:
            enter()
            self.submit(step)
            self.reopen()

    def _watch(self, sent_before: int | None) -> None:
        with self._lock:
            sent = self._sent
            self._watching = sent != sent_before
        if sent == sent_before:
            self.adopt()
        else:
            self._loop.call_later(WATCH_S, self._watch, sent)


def _acknowledges(step: GroupStep, frame: BlockFrame) -> bool:
    """Pass a usual response to the step, and return whether it acknowledged a block."""
    if frame.status is not BlockStatus.APPLIED or frame.warnings or not frame.bundles:
        return False
    try:
        return step.handle_answer(frame)
    except ParameterServerError:  # The step is unchanged, so the loop gets the same error.
        return False
