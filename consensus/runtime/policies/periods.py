"""Derive the periods of the policies from one option, and sum measurements over the last few of them."""

from __future__ import annotations

from collections import deque
from functools import cached_property

from paramserver.consensus.core.dataclass import dataclass

WINDOW_REPORTS = 5
"""A measurement covers this many intervals between reports."""


@dataclass(frozen=True)
class Periods:
    """The periods in milliseconds. The comments give their values for the default of `RuntimeOptions.judge_ms`."""

    judge_ms: int

    @cached_property
    def sample_ms(self) -> int:
        """The interval between samples of the followers (100 ms)."""
        return self.judge_ms // 300

    @cached_property
    def report_ms(self) -> int:
        """The interval between reports to a peer while nothing changes (1 s)."""
        return self.judge_ms // 30

    @cached_property
    def stuck_ms(self) -> int:
        """How long a node may store nothing, or send nothing, before it is stuck or silent (3 s)."""
        return self.judge_ms // 10

    @cached_property
    def window_ms(self) -> int:
        """The time that a measurement covers (5 s)."""
        return WINDOW_REPORTS * self.report_ms

    @cached_property
    def lag_ms_max(self) -> int:
        """The lag beyond which a failover would take much of a client's default timeout (15 s)."""
        return self.judge_ms // 2

    @cached_property
    def capacity_ms(self) -> int:
        """How long a node reports its best speed (1 min). A slow peer holds it back, and must be judged before then."""
        return 2 * self.judge_ms

    @cached_property
    def probation_ms(self) -> int:
        """How long a node that was too slow only follows after its recovery (2 min)."""
        return 4 * self.judge_ms


class RecentTotal:
    """The sum of a quantity over the last `WINDOW_REPORTS` complete intervals."""

    __slots__ = ("_closed", "open")

    def __init__(self) -> None:
        self.open = 0.0
        """The sum for the current interval, to which the owner adds."""
        self._closed: deque[float] = deque(maxlen=WINDOW_REPORTS)

    def close(self) -> float:
        """End the current interval, and return the sum."""
        self._closed.append(self.open)
        self.open = 0.0
        return sum(self._closed)
