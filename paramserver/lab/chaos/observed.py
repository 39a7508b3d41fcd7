"""Holds the observations of a chaos stage as plain values, from which `impact` computes the results.

Times are seconds of CLOCK_MONOTONIC.
"""

from __future__ import annotations

import signal
from bisect import bisect_left, insort
from dataclasses import dataclass, field

LARGE = "large"
ASYNCHRONOUS = "asynchronous"
SLOW = (LARGE, ASYNCHRONOUS)
"""The workloads whose steps can take seconds. A fault waits for fewer of their steps."""
CHANGE_SIGNAL = signal.SIGUSR1
"""Makes the asynchronous workload change its model."""
PULLS = "pulls"
SCRIPT = "script"
"""A user's script, which replaces all other workloads."""


@dataclass(frozen=True, slots=True)
class ErrorSeen:
    """An exception of a worker's client."""

    time_s: float
    name: str
    cause: str = ""


@dataclass(frozen=True, slots=True)
class Read:
    """A successful linearizable read.

    `node` is 0 for a read through the public client. `behind` counts the outdated blocks in the response. A block is
    outdated if a newer version had been acknowledged or read before this read began. `missing` and `extra` count
    updates, as `counting.check` does.
    """

    begun_s: float
    ended_s: float
    node: int
    behind: int
    missing: int
    extra: int

    @property
    def stale(self) -> bool:
        return self.behind > 0 or self.missing > 0


@dataclass(frozen=True, slots=True)
class ReaderCalls:
    """The calls of one reader that ended shortly before `time_s` (see `readers`).

    `reads` is the consistency of these lookups, or PULLS. `errors` has the exception's name for each failed call. The
    times are the worst values.
    """

    time_s: float
    reader: int
    reads: str
    calls: int
    errors: tuple[str, ...]
    latency_ms: float
    staleness_ms: float
    went_back: int


@dataclass(frozen=True, slots=True)
class Refusal:
    begun_s: float
    ended_s: float
    node: int
    name: str


@dataclass(frozen=True, slots=True)
class Digests:
    """The versions and digests of the digits model's blocks. `node` is 0 if the client chose the replica."""

    time_s: float
    versions: tuple[int, ...]
    digests: tuple[str, ...]
    node: int = 0
    blocks: tuple[int, ...] = ()
    """The block numbers. An empty tuple means all blocks, in order."""

    def each(self) -> list[tuple[int, int, str]]:
        """Return (block, version, digest) for each block."""
        numbers = self.blocks or tuple(range(len(self.versions)))
        return list(zip(numbers, self.versions, self.digests, strict=True))


@dataclass(frozen=True, slots=True)
class Counted:
    """The result of one check of the counting model. `node` identifies the replica that was checked, or is 0 if a
    worker checked the weights that it received.
    """

    time_s: float
    missing: int
    extra: int
    node: int = 0


@dataclass(slots=True)
class Worker:
    """The observations of one rank, across restarts. `pushed` is the number of steps that it started to push."""

    load: str
    rank: int
    times: list[float] = field(default_factory=list)
    """The completion times of the steps, in ascending order."""
    steps: int = 0
    """The highest completed step plus one."""
    pushed: int = 0
    errors: list[ErrorSeen] = field(default_factory=list)
    counted: list[Counted] = field(default_factory=list)

    def completed(self, step: int, time_s: float, missing: int = 0, extra: int = 0) -> None:
        insort(self.times, time_s)
        self.steps = max(self.steps, step + 1)
        if missing or extra:
            self.counted.append(Counted(time_s, missing, extra))

    def count(self, start_s: float, end_s: float = float("inf")) -> int:
        """Return the number of steps completed in [start_s, end_s)."""
        return bisect_left(self.times, end_s) - bisect_left(self.times, start_s)


@dataclass(slots=True)
class Observed:
    workers: list[Worker] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)
    refusals: list[Refusal] = field(default_factory=list)
    digests: list[Digests] = field(default_factory=list)
    replicas: list[Counted] = field(default_factory=list)
    """The checks of the counting model on individual replicas, or the steps that a script has lost at a restart."""
    differences: list[tuple[float, str]] = field(default_factory=list)
    """The time and description of each wrong result of a slow workload or the script."""
    compared_until_s: float = float("inf")
    """Later weights were not compared, or follow from weights that already differed."""
    pauses: list[tuple[float, float]] = field(default_factory=list)
    """The periods in which a worker of a script ran its own code."""
    reader_calls: list[ReaderCalls] = field(default_factory=list)
    changed_s: float = float("-inf")
    """When the asynchronous workload last changed its model."""

    def calls_between(self, start_s: float, end_s: float = float("inf")) -> list[ReaderCalls]:
        return [one for one in self.reader_calls if start_s <= one.time_s < end_s]

    def served_readers(self, start_s: float, end_s: float = float("inf")) -> set[int]:
        """Return the readers that had a successful lookup in this period."""
        lookups = (one for one in self.calls_between(start_s, end_s) if one.reads != PULLS)
        return {one.reader for one in lookups if one.calls > len(one.errors)}

    def went_back(self, start_s: float, end_s: float = float("inf")) -> int | None:
        """Return the number of reads that went back in this period, or None if the stage has no readers."""
        return sum(one.went_back for one in self.calls_between(start_s, end_s)) if self.reader_calls else None

    def worker(self, load: str, rank: int) -> Worker:
        """Return the observations of a rank, and create them if they do not exist."""
        for one in self.workers:
            if (one.load, one.rank) == (load, rank):
                return one
        self.workers.append(Worker(load, rank))
        return self.workers[-1]

    def loads(self) -> list[str]:
        return list(dict.fromkeys(one.load for one in self.workers))
