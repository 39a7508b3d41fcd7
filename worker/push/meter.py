"""Divides a rank's steps into their parts, and builds the report that accompanies each lease renewal.

The worker reads its own clock when it submits a step and when the step ends. About every PERIOD_S, one step asks the
leaders how long the period's steps have waited and committed there. The rest of the exchange is the time on the
network, and the rest of the period is computing. Only durations are compared, never two clocks (I15 step-times).
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from paramserver.wire.job_reports import TEXT_CHARACTERS_MAX, WINDOW_S, StepTimes, WorkerReport, combined
from paramserver.worker.push.scalars import Scalars
from paramserver.worker.push.shard_push import ShardPush
from paramserver.worker.push.shard_times import ShardTimes

PERIOD_S = 2.0


class _Period(NamedTuple):
    ended_s: float
    steps: int
    totals: StepTimes


class StepMeter:
    """Measures one rank. The thread that begins or ends a step calls its method, and the event loop all others."""

    def __init__(self) -> None:
        self.now_s: Callable[[], float] = time.monotonic
        self.device = ""
        """The device that an adapter has named. It overrides `gradient_device`, because adapters push host copies."""
        self.gradient_device = ""
        self.scalars = Scalars()
        self.source: StepMeter | None = None
        """The meter of another model through which the ranks exchange their gradients. Its times then count."""
        self._is_due = False
        """Whether the next step ends the period."""
        self._shards: list[ShardTimes] = []
        """The times of each group, if the step in flight ends the period."""
        self._submitted_s: float | None = None
        """When the gradient of the step in flight became final."""
        self._carried: tuple[int, Mapping[str, float]] = -1, {}
        self._pushed_s: float | None = None
        self._ended_s: float | None = None
        self._gathering_s: float | None = None
        self._window: tuple[_Period, ...] = ()
        self._begin_period(0.0)

    def _begin_period(self, now_s: float) -> None:
        self._began_s, self._steps = now_s, 0
        self._exchange_s = self._gathers_s = self._pulls_s = 0.0

    # --- steps

    def carry(self, step: int, scalars: Mapping[str, Any]) -> None:
        """Record these scalars once `step` is done. Raises InvalidArgument."""
        self._carried = step, self.scalars.check(scalars)

    def begin(self, shards: Iterable[ShardPush], *, is_final: bool) -> None:
        """Record that a step begins. Unless its gradient `is_final`, call `submit` when it is."""
        self._shards, self._submitted_s = [], None
        for shard in shards if self._is_due else ():
            shard.times = ShardTimes(self.now_s)
            self._shards.append(shard.times)
        if is_final:
            self._submitted_s = self._pushed_s = self.now_s()

    def submit(self) -> None:
        """Record that the rank has a final gradient, and now depends on the servers."""
        self._submitted_s = self._pushed_s = self.now_s()

    def resume_computing(self) -> None:
        """Record that the script continues although its step is not done, as it does with the mean gradient."""
        if self._submitted_s is not None:
            self._exchange_s += self.now_s() - self._submitted_s
            self._submitted_s = None

    def finish(self, step: int) -> None:
        """Record that a step is done."""
        now_s = self.now_s()
        if self._carried[0] == step:
            self.scalars.add(*self._carried)
            self._carried = -1, {}
        if self._submitted_s is not None:
            self._exchange_s += now_s - self._submitted_s
        self._steps += 1
        previous_s, self._ended_s, self._submitted_s = self._ended_s, now_s, None
        if previous_s is None:  # The first step includes the start of the job. The leaders omit it too.
            self._begin_period(now_s)
            return
        if self._shards:
            self._end_period(now_s, self._shards)
            self._begin_period(now_s)
        self._is_due = now_s + (now_s - previous_s) - self._began_s >= PERIOD_S

    def _end_period(self, now_s: float, shards: Collection[ShardTimes]) -> None:
        """Omit the period if a leader has not seen all its steps, because its time cannot be divided then."""
        if any(one.steps != self._steps for one in shards) or now_s <= self._began_s:
            return
        slowest = max(shards, key=lambda one: one.waiting_s + one.committing_s)
        exchange_s = min(self._exchange_s, now_s - self._began_s)
        outside_s = now_s - self._began_s - exchange_s
        # The servers may have worked while this rank was still computing, so each part is limited to the time left.
        committing_s = min(slowest.committing_s, exchange_s)
        waiting_s = min(slowest.waiting_s, exchange_s - committing_s)
        network_s = exchange_s - committing_s - waiting_s
        # Only the period's last step has measured its downloads, including any pull after the last reply.
        download_s = max(one.reading_s for one in shards) + now_s - max(one.replied_s for one in shards)
        receiving_s = min(self._steps * download_s, network_s)
        gathers_s = min(self._gathers_s, outside_s)
        pulls_s = min(self._pulls_s, outside_s - gathers_s)
        totals = StepTimes(
            computing=outside_s - gathers_s - pulls_s,
            sending=network_s - receiving_s,
            waiting=waiting_s + gathers_s,
            committing=committing_s,
            receiving=receiving_s + pulls_s,
        )
        recent = (period for period in self._window if period.ended_s > now_s - WINDOW_S + PERIOD_S / 2)
        self._window = (*recent, _Period(now_s, self._steps, totals))

    # --- calls between steps

    @contextlib.contextmanager
    def gathering(self) -> Iterator[None]:
        began_s = self._gathering_s = self.now_s()
        try:
            yield
        finally:
            self._gathering_s = None
            self._gathers_s += self._between_steps_since(began_s)

    @contextlib.contextmanager
    def pulling(self) -> Iterator[None]:
        began_s = self.now_s()
        try:
            yield
        finally:
            self._pulls_s += self._between_steps_since(began_s)

    def _between_steps_since(self, began_s: float) -> float:
        """Return the time since `began_s`, without the time in which a step was in flight."""
        return 0.0 if self._submitted_s is not None else self.now_s() - max(began_s, self._ended_s or began_s)

    # --- results

    @property
    def times(self) -> StepTimes | None:
        window = (self.source or self)._window
        return combined([one.totals for one in window], sum(one.steps for one in window)) if window else None

    @contextlib.contextmanager
    def reporting(self, step: int, restarts: int) -> Iterator[WorkerReport]:
        """Describe the rank. If the block raises, the next report repeats the scalars."""
        pushed_s = self._pushed_s
        blocked_s = (self.source or self)._submitted_s or self._submitted_s or self._gathering_s
        now_s = self.now_s()
        yield WorkerReport(
            host=_text(socket.gethostname()),
            device=_text(self.device or self.gradient_device),
            restarts=restarts,
            step=step,
            since_push_s=None if pushed_s is None else now_s - pushed_s,
            blocked_s=None if blocked_s is None else now_s - blocked_s,
            times=self.times,
            scalars=self.scalars.unreported(),
        )
        self.scalars.confirm()


def _text(text: str) -> str:
    return text.encode(errors="replace").decode()[:TEXT_CHARACTERS_MAX]
