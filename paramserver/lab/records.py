"""Reads the files that `paramserver worker --record FILE` writes, and computes step rates and stalls from them.

Each line is a JSON object with `event`, `time` and `rank`. Times are seconds of CLOCK_MONOTONIC, which all processes of
a machine share. A "step" event means that every block of that step was applied and acknowledged.

    {"event": "start", "time": 1.0, "rank": 0, "pid": 7, "first_step": 0}
    {"event": "step",  "time": 1.1, "rank": 0, "step": 0, "loss": 2.3, "accuracy": null}
    {"event": "wait",  "time": 1.2, "rank": 0, "why": "group 2 has no leader"}
    {"event": "end",   "time": 9.9, "rank": 0, "accuracy": 0.97, "digest": "..."}

A record survives kill -9, because each line is written with one system call and a truncated line is ignored. A
restarted worker appends to its file.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

from paramserver.lab import stalls

STALL_WINDOW_S = 5.0
"""A gap between steps is attributed to a fault if it begins within this time after the fault."""


@dataclass(frozen=True, slots=True)
class Step:
    """A completed step: all its blocks were acknowledged by `time_s`."""

    step: int
    time_s: float
    loss: float | None = None
    accuracy: float | None = None


@dataclass(frozen=True, slots=True)
class Wait:
    time_s: float
    why: str


@dataclass(frozen=True, slots=True)
class Start:
    time_s: float
    pid: int
    first_step: int


@dataclass(frozen=True, slots=True)
class End:
    time_s: float
    accuracy: float | None
    digest: str


Event = Step | Wait | Start | End


@dataclass(frozen=True, slots=True)
class Record:
    """The events of one rank, across restarts."""

    rank: int
    events: tuple[Event, ...]

    @property
    def steps(self) -> tuple[Step, ...]:
        return tuple(event for event in self.events if isinstance(event, Step))

    @property
    def waits(self) -> tuple[Wait, ...]:
        return tuple(event for event in self.events if isinstance(event, Wait))

    @property
    def end(self) -> End | None:
        return next((event for event in reversed(self.events) if isinstance(event, End)), None)

    @property
    def last_step(self) -> int:
        """The highest completed step; -1 before the first."""
        return max((step.step for step in self.steps), default=-1)


class WholeLines:
    """Reads complete lines from a file that is being written."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0

    def read(self) -> bytes:
        """Return the complete lines that were written since the last call."""
        try:
            with self._path.open("rb") as file:
                file.seek(self._offset)
                data = file.read()
        except FileNotFoundError:
            return b""
        whole = data[: data.rfind(b"\n") + 1]
        self._offset += len(whole)
        return whole


class Tail:
    """Reads a record while it is being written."""

    def __init__(self, path: Path) -> None:
        self._lines = WholeLines(path)

    def read(self) -> list[Event]:
        """Return the events that were written since the last call."""
        return list(parse(self._lines.read()))


def read(path: Path, rank: int) -> Record:
    return Record(rank, tuple(Tail(path).read()))


def parse(data: bytes) -> Iterator[Event]:
    for line in data.splitlines():
        try:
            event = _event(json.loads(line))
        except ValueError, KeyError, TypeError:
            continue  # The writer was killed in the middle of this line.
        if event is not None:
            yield event


def _event(fields: dict[str, Any]) -> Event | None:
    kind = fields["event"]
    time_s = float(fields["time"])
    if kind == "step":
        return Step(int(fields["step"]), time_s, fields.get("loss"), fields.get("accuracy"))
    if kind == "wait":
        return Wait(time_s, str(fields["why"]))
    if kind == "start":
        return Start(time_s, int(fields["pid"]), int(fields["first_step"]))
    if kind == "end":
        return End(time_s, fields.get("accuracy"), str(fields["digest"]))
    return None


# --- measurements


def gaps(record: Record) -> list[tuple[float, float]]:
    """Return the completion times of each pair of consecutive steps."""
    return list(pairwise(step.time_s for step in record.steps))


def median_step_s(records: Sequence[Record]) -> float:
    """Return the median time between steps, or 0 if there are fewer than two steps."""
    lengths = [end - start for record in records for start, end in gaps(record)]
    return median(lengths) if lengths else 0.0


def stall_ms(records: Sequence[Record], fault_s: float, until_s: float | None = None) -> float:
    """Return how long a fault stalled training, in milliseconds (the metric "F1 stall").

    The window ends STALL_WINDOW_S after the fault, or earlier at `until_s`, the time of the next action on the cluster.
    The result is NaN if no worker completed a step after the fault.
    """
    limit_s = fault_s + STALL_WINDOW_S if until_s is None else min(until_s, fault_s + STALL_WINDOW_S)
    stall = stalls.stall_of_active_ms(([step.time_s for step in record.steps] for record in records), fault_s, limit_s)
    return float("nan") if stall is None else stall


def steps_between(record: Record, start_s: float, end_s: float) -> int:
    """Return the number of steps completed in [start_s, end_s)."""
    return sum(1 for step in record.steps if start_s <= step.time_s < end_s)


def steps_per_s(records: Sequence[Record]) -> float:
    """Return the average step rate from the first step to the last. A step counts once for all ranks."""
    times = [step.time_s for record in records for step in record.steps]
    count = len({step.step for record in records for step in record.steps})
    if count < 2 or max(times) <= min(times):
        return 0.0
    return (count - 1) / (max(times) - min(times))
