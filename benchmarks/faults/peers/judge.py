"""Analyzes the records of one episode: errors, the length of the stall, and lost or duplicated updates."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from paramserver.lab import stalls

Lines: TypeAlias = Sequence[Mapping[str, Any]]

NOTHING, ERROR, HANG, ENDED = "nothing", "error", "hang", "ended"


@dataclass(frozen=True, slots=True)
class Watched:
    """One worker's record. It covers the pushes of `ranks`. `struck` is true if this worker was killed or paused."""

    name: str
    lines: Lines
    ranks: tuple[int, ...]
    struck: bool = False

    def times(self, event: str) -> list[float]:
        return [line["time"] for line in self.lines if line["event"] == event]

    def steps_after(self, at_s: float) -> int:
        return sum(1 for one in self.times("step") if one > at_s)

    @property
    def caught_up(self) -> bool:
        """Whether the worker has repeated all steps that a restart rolled back."""
        steps = [line["step"] for line in self.lines if line["event"] == "step"]
        return bool(steps) and steps[-1] == max(steps)

    @property
    def last_event_s(self) -> float:
        return float(self.lines[-1]["time"]) if self.lines else 0.0

    def pushed(self, event: str) -> int:
        """Return the number of distinct steps that have this event."""
        return len({line["step"] for line in self.lines if line["event"] == event})

    @property
    def final(self) -> Mapping[str, list[int]] | None:
        return next((line["counts"] for line in reversed(self.lines) if line["event"] == "final"), None)


def errors(workers: Iterable[Watched], since_s: float) -> list[tuple[float, str]]:
    """Return the first error of each healthy worker, as the seconds after the fault and the message."""
    result = []
    for worker in workers:
        if not worker.struck:
            worker_errors = [line for line in worker.lines if line["event"] == "error" and line["time"] >= since_s]
            result += [(line["time"] - since_s, line["what"]) for line in worker_errors[:1]]
    return sorted(result)


def stall_ms(workers: Iterable[Watched], fault_s: float) -> float | None:
    """Return the stall of the healthy workers (F1 stall), or None if they completed no step after the fault.

    An episode has only one fault, so the window lasts until its end.
    """
    return stalls.stall_of_active_ms((worker.times("step") for worker in workers if not worker.struck), fault_s)


def counted(workers: Iterable[Watched]) -> dict[str, int | None]:
    """Count the acknowledged, lost and duplicated pushes of all ranks.

    A push is lost if it was acknowledged but is missing from a block. Pushes are duplicated if a block counts more than
    were started. Both counts are None if the final counters could not be read.
    """
    acknowledged, lost, duplicated, known = 0, 0, 0, True
    for worker in workers:
        done, begun, final = worker.pushed("step"), worker.pushed("begin"), worker.final
        acknowledged += done * len(worker.ranks)
        for rank in worker.ranks:
            if final is None:
                known = False
                continue
            counters = final[str(rank)]
            lost += max(0, done - min(counters))
            duplicated += max(0, max(counters) - begun)
    return {
        "acknowledged": acknowledged,
        "lost": lost if known else None,
        "duplicated": duplicated if known else None,
    }
