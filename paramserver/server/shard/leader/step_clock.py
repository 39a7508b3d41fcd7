"""Measures how long each rank's steps stay at a group's leader, divided into waiting and committing.

A rank waits from its last frame of a step until the last frame of any rank, and while the leader delays its runs.
Committing lasts from then until the step is applied. All times come from this server's clock (I15 step-times). The
leader adds them up per stream, and sends the totals in a TIMES reply when a run asks for them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from paramserver.server.shard.leader.streams import RankStream
from paramserver.wire.frames import PushKind
from paramserver.wire.runs import Run


class StepClock:
    """The clock of one model. It has no reference to its owner (R8 no-cycles)."""

    def __init__(self, now_s: Callable[[], float], *, asynchronous: bool) -> None:
        self.now_s = now_s
        self._is_asynchronous = asynchronous
        self._last_run_s = self._last_frame_s = 0.0

    def admitted(self, stream: RankStream, run: Run, now_s: float) -> None:
        times = stream.times
        if times.delayed_s is not None:
            if self._is_asynchronous:  # Only the rank's own earlier blocks can delay it.
                times.committing_s += now_s - times.delayed_s
            else:
                times.waiting_s += now_s - times.delayed_s
            times.delayed_s = None
        if run.blocks[0].kind is not PushKind.RELEASE:
            self._last_run_s = now_s
        elif run.view or stream.hello.want_sums:  # The rank has waited for the sums before this release.
            times.waiting_s += max(0.0, self._last_run_s - times.arrived_s)
        if run.want_times:
            times.wanted_step = run.step
        times.arrived_s = self._last_frame_s = now_s

    def applied_push(self, stream: RankStream) -> None:
        """Record that the last block of an asynchronous push is applied."""
        times, now_s = stream.times, self.now_s()
        times.committing_s += now_s - times.arrived_s
        times.arrived_s = now_s

    def finish(self, streams: Iterable[RankStream], send: Callable[[RankStream, int, tuple[float, ...]], None]) -> None:
        """End a step of these streams. Call this before its last block is acknowledged.

        `send` sends the totals of a stream that has asked for them: its steps, waiting time and committing time.
        """
        now_s = self.now_s()
        complete_s = now_s if self._is_asynchronous else self._last_frame_s
        for stream in streams:
            times = stream.times
            times.steps += 1
            times.waiting_s += complete_s - times.arrived_s
            times.committing_s += now_s - complete_s
            if times.steps and times.wanted_step is not None:
                send(stream, times.wanted_step, (times.steps, times.waiting_s, times.committing_s))
            elif times.steps:
                continue
            times.steps, times.waiting_s, times.committing_s, times.wanted_step = 0, 0.0, 0.0, None
