"""Measures commit latency and stragglers, as the leaders on this node observe them.

Counters never decrease. MODELS_MAX and RANKS_MAX limit the memory use.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import field
from itertools import accumulate

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.runtime.interface import Committed, Outcome
from paramserver.server.shard.leader.step_metrics import StepObserver
from paramserver.v1 import paramserver_pb2 as pb

MODELS_MAX = 256
"""The most models that have per-rank statistics. Beyond that, the least recently active model is dropped."""
RANKS_MAX = 64
"""All ranks from this number upwards share one entry in the straggler statistics."""
COMMIT_STEPS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
"""The upper limits of the commit latency histogram's buckets."""


@dataclass(slots=True)
class RankWaits:
    late_s: float = 0.0
    """The delay between the first gradient of a step and this rank's gradient, summed over all steps."""
    last: int = 0
    """The number of steps in which this rank's gradient arrived last."""


@dataclass(slots=True)
class ModelWaits:
    since_s: float = 0.0
    """The time at which the first gradient of the current step arrived."""
    ranks: dict[int, RankWaits] = field(default_factory=dict)


class StepFigures(StepObserver):
    """The step statistics of this node, used only on the event loop. `now_s` is a monotonic clock."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        super().__init__(now_s)
        self.models: OrderedDict[int, ModelWaits] = OrderedDict()
        self.staleness: OrderedDict[int, dict[int, tuple[int, int]]] = OrderedDict()
        """For each asynchronous model and rank, the number of pushes and the sum of their staleness."""
        self._commits = [0] * (len(COMMIT_STEPS_S) + 1)
        self.commits_s = 0.0
        """The total duration of all commits."""
        self._taken = (0, 0.0)
        """The number and total duration of the commits when `take_commits` was last called."""
        self._longest_s = 0.0

    def contributed(self, model: int, rank: int, *, first: bool, last: bool) -> None:
        now_s = self.now_s()
        waits = self.models.get(model)
        if waits is None:
            waits = self.models[model] = ModelWaits(now_s)
            if len(self.models) > MODELS_MAX:
                self.models.popitem(last=False)
        if first:
            waits.since_s = now_s
            self.models.move_to_end(model)
        of = waits.ranks.setdefault(min(rank, RANKS_MAX), RankWaits())
        of.late_s += now_s - waits.since_s
        of.last += last

    def applied_late(self, model: int, rank: int, staleness: int) -> None:
        ranks = self.staleness.setdefault(model, {})
        self.staleness.move_to_end(model)
        if len(self.staleness) > MODELS_MAX:
            self.staleness.popitem(last=False)
        count, total = ranks.get(rank, (0, 0))
        ranks[rank] = count + 1, total + staleness

    def proposed(self, done: Callable[[Outcome], None]) -> Callable[[Outcome], None]:
        begin_s = self.now_s()

        def ended(outcome: Outcome) -> None:
            if isinstance(outcome, Committed):
                took_s = self.now_s() - begin_s
                self._commits[bisect_left(COMMIT_STEPS_S, took_s)] += 1
                self.commits_s += took_s
                self._longest_s = max(self._longest_s, took_s)
            done(outcome)

        return ended

    def take_commits(self) -> pb.CommitTimes:
        """Return the statistics of the commits since the last call."""
        (count, seconds), self._taken = self._taken, (sum(self._commits), self.commits_s)
        longest_s, self._longest_s = self._longest_s, 0.0
        return pb.CommitTimes(count=self._taken[0] - count, seconds=self.commits_s - seconds, longest_seconds=longest_s)

    def commits(self) -> list[tuple[str, float]]:
        """Return the cumulative histogram as pairs of (limit in seconds, number of commits within that limit)."""
        return list(zip([*map(str, COMMIT_STEPS_S), "+Inf"], map(float, accumulate(self._commits)), strict=True))
