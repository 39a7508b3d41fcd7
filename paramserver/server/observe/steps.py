"""How long steps take, and whom they wait for, as this node's leaders see it.

Invariants: a count only rises; memory is bounded by MODELS_MAX and RANKS_MAX. Must not know: what a step computes.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import field
from itertools import accumulate

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.runtime.interface import Committed, Outcome
from paramserver.server.shard.spectator import StepObserver
from paramserver.v1 import paramserver_pb2 as pb

MODELS_MAX = 256
"""Those whose ranks are told apart: the ones that stepped last."""
RANKS_MAX = 64
"""Higher ranks are counted as one."""
COMMIT_STEPS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
"""Bounds of the histogram."""


@dataclass(slots=True)
class RankWaits:
    late_s: float = 0.0
    """From the first rank's contribution to a step until this rank's, added up."""
    last: int = 0
    """Steps that were complete with this rank's contribution."""


@dataclass(slots=True)
class ModelWaits:
    since_s: float = 0.0
    """When the first contribution to the present step came."""
    ranks: dict[int, RankWaits] = field(default_factory=dict)


class StepFigures(StepObserver):
    """Used on the host's thread only. `now_s`: a monotonic clock."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self.models: OrderedDict[int, ModelWaits] = OrderedDict()
        self.staleness: OrderedDict[int, dict[int, tuple[int, int]]] = OrderedDict()
        """By asynchronous model and rank: the number of pushes, and the sum of their staleness."""
        self._commits = [0] * (len(COMMIT_STEPS_S) + 1)
        self.commits_s = 0.0
        """All commits together."""
        self._taken = (0, 0.0)
        """Number and total time of the commits at the last `take_commits`."""
        self._longest_s = 0.0

    def contributed(self, model: int, rank: int, *, first: bool, last: bool) -> None:
        now_s = self._now_s()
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
        begin_s = self._now_s()

        def ended(outcome: Outcome) -> None:
            if isinstance(outcome, Committed):
                took_s = self._now_s() - begin_s
                self._commits[bisect_left(COMMIT_STEPS_S, took_s)] += 1
                self.commits_s += took_s
                self._longest_s = max(self._longest_s, took_s)
            done(outcome)

        return ended

    def take_commits(self) -> pb.CommitTimes:
        """The commits since the last call."""
        (count, seconds), self._taken = self._taken, (sum(self._commits), self.commits_s)
        longest_s, self._longest_s = self._longest_s, 0.0
        return pb.CommitTimes(count=self._taken[0] - count, seconds=self.commits_s - seconds, longest_seconds=longest_s)

    def commits(self) -> list[tuple[str, float]]:
        """(bound in seconds, commits that took at most that), as a histogram has it."""
        return list(zip([*map(str, COMMIT_STEPS_S), "+Inf"], map(float, accumulate(self._commits)), strict=True))
