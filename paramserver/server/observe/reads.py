"""Counts and times the lookups and pulls that this node serves, by model and consistency.

A lookup costs the server very little, so measuring it must cost almost nothing. A connection resolves its labels once,
and then makes one call per read:

    labels = read_labels("clicks", "lookup", linearizable=True)
    reads.served(labels, seconds, age_ms)
    reads.rejected(labels, refusal.reason)

Counters never decrease. Everything here runs on the event loop.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import field
from typing import Literal, NamedTuple

from paramserver.common.errors import Reason
from paramserver.consensus.core.dataclass import dataclass
from paramserver.model.versions import DELTA, NEXT, PART, SEPARATOR

DURATIONS_S = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
"""The upper limits of the latency histogram's buckets."""
AGES_MS = (1, 10, 50, 100, 250, 500, 1000, 2500, 5000, 10_000, 60_000)
"""The upper limits of the staleness histogram's buckets."""
LABELS_MAX = 200
"""The most combinations of labels that have counters. Beyond that, the one that was idle for longest loses them."""
WINDOW_S = 10
"""`Reads.recent` covers this many samples. One sample is taken per second."""
UNCONFIRMED = "unconfirmed"
_VERSION = re.compile(rf"({SEPARATOR}{PART}\d+)?{SEPARATOR}\d+({DELTA}|{re.escape(NEXT)})?$")


class ReadLabels(NamedTuple):
    model: str
    kind: str
    consistency: str


def read_labels(
    model: str,
    kind: Literal["lookup", "pull"],
    *,
    linearizable: bool = False,
    bounded: bool = False,
    exact: bool = False,
    unconfirmed: bool = False,
) -> ReadLabels:
    """Return the labels of a read. Without any option, the read accepts any committed state.

    Args:
        model: The name of a model that exists. A name from a request would let clients displace other counters.
        kind: Whether the read returns rows or dense weights.
        linearizable: The read must be confirmed after it has arrived.
        bounded: The read has a staleness limit.
        exact: The read names a version.
        unconfirmed: The reader wanted a confirmation, but continues without one because no replica could give it.
    """
    options = {UNCONFIRMED: unconfirmed, "linearizable": linearizable, "bounded": bounded, "version": exact}
    consistency = next((name for name, chosen in options.items() if chosen), "any")
    # Each published version is a model of its own, such as `weights@7`. All of them count for their published name.
    return ReadLabels(_VERSION.sub("", model), kind, consistency)


@dataclass(slots=True)
class ReadCounts:
    """The reads with the same labels. Each histogram has one count per bucket, and a last one for larger values."""

    durations: list[int] = field(default_factory=lambda: [0] * (len(DURATIONS_S) + 1))
    seconds: float = 0.0
    ages: list[int] = field(default_factory=lambda: [0] * (len(AGES_MS) + 1))
    age_ms: int = 0
    rejections: Counter[str] = field(default_factory=Counter)

    def since(self, earlier: ReadCounts) -> ReadCounts:
        return ReadCounts(
            [now - before for now, before in zip(self.durations, earlier.durations, strict=True)],
            self.seconds - earlier.seconds,
            [now - before for now, before in zip(self.ages, earlier.ages, strict=True)],
            self.age_ms - earlier.age_ms,
            self.rejections - earlier.rejections,
        )

    def copy(self) -> ReadCounts:
        return ReadCounts(self.durations.copy(), self.seconds, self.ages.copy(), self.age_ms, self.rejections.copy())


class Reads:
    """The read counters of this node."""

    def __init__(self) -> None:
        self._counts: dict[ReadLabels, ReadCounts] = {}
        """Ordered from the least to the most recently active, as of the last sample."""
        self._samples: deque[tuple[float, dict[ReadLabels, ReadCounts]]] = deque(maxlen=WINDOW_S + 1)

    def served(self, labels: ReadLabels, seconds: float, age_ms: int | None) -> None:
        """Count a read that took `seconds` from its arrival. `age_ms` is None if the state was not confirmed."""
        counts = self._counts.get(labels) or self._add(labels)
        counts.durations[bisect_left(DURATIONS_S, seconds)] += 1
        counts.seconds += seconds
        if age_ms is not None:
            counts.ages[bisect_left(AGES_MS, age_ms)] += 1
            counts.age_ms += age_ms

    def rejected(self, labels: ReadLabels, reason: Reason) -> None:
        counts = self._counts.get(labels) or self._add(labels)
        counts.rejections[reason.lower()] += 1

    def _add(self, labels: ReadLabels) -> ReadCounts:
        if len(self._counts) >= LABELS_MAX:
            idle = next(iter(self._counts))
            del self._counts[idle]
            for _, sample in self._samples:
                sample.pop(idle, None)
        counts = self._counts[labels] = ReadCounts()
        return counts

    @property
    def totals(self) -> Mapping[ReadLabels, ReadCounts]:
        return self._counts

    def sample(self, now_s: float) -> None:
        """Take a sample for `recent`. Call this about once per second."""
        sample = dict(self._samples[-1][1]) if self._samples else {}
        for labels, counts in list(self._counts.items()):
            if counts != sample.get(labels):
                sample[labels] = counts.copy()
                self._counts[labels] = self._counts.pop(labels)
        self._samples.append((now_s, sample))

    def recent(self) -> tuple[float, dict[ReadLabels, ReadCounts]]:
        """Return the length of the last `WINDOW_S` samples in seconds, and the reads during that time."""
        if len(self._samples) < 2:
            return 0.0, {}
        (began_s, before), (ended_s, now) = self._samples[0], self._samples[-1]
        active = {labels: counts for labels, counts in now.items() if counts is not before.get(labels)}
        recent = {labels: counts.since(before.get(labels, ReadCounts())) for labels, counts in active.items()}
        return ended_s - began_s, recent
