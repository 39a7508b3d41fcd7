"""What a worker reports about its steps with each lease renewal, and the limits of a report."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

WINDOW_S = 15.0
"""The figures of a rank cover its steps of about this many seconds, and at least one step."""
SCALARS_MAX = 16
"""The most names of scalars per model."""
TEXT_CHARACTERS_MAX = 64
"""The maximum length of the name of a scalar, a host or a device."""
POINTS_MAX = 256
"""The most points per scalar, in a report and in a curve."""
PARTS = ("computing", "sending", "waiting", "committing", "receiving")


@dataclass(frozen=True, slots=True)
class StepTimes:
    """The mean duration of the parts of recent steps, in seconds. The parts add up to `step`.

    Attributes:
        computing: From the end of a step until the script submits the next gradient. This includes loading data,
            lookups and evaluation. Transfers that overlap with it do not count.
        sending: The transfer of the gradient, and the latency of the network in both directions.
        waiting: The wait for other ranks, in a step or in a gather.
        committing: From the arrival of the last gradient until the servers have summed, logged and applied the update.
        receiving: The transfer of the new weights.
    """

    computing: float = 0.0
    sending: float = 0.0
    waiting: float = 0.0
    committing: float = 0.0
    receiving: float = 0.0

    @property
    def step(self) -> float:
        """The mean duration of a step."""
        return self.computing + self.sending + self.waiting + self.committing + self.receiving


def combined(times: Collection[StepTimes], count: int) -> StepTimes:
    """Return the sum of `times`, divided by `count`."""
    return StepTimes(*(sum(getattr(one, part) for one in times) / count for part in PARTS))


@dataclass(frozen=True, slots=True)
class Point:
    """The `total` of `count` finite values of a scalar. `step` is the last step among them."""

    step: int
    total: float
    count: int


@dataclass(frozen=True, slots=True)
class Series:
    """The points of one scalar in ascending order. `latest` is its value at the last step."""

    name: str
    points: tuple[Point, ...]
    latest: float


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerReport:
    """The state of one rank. The protobuf file describes the fields."""

    host: str = ""
    device: str = ""
    restarts: int = 0
    step: int = 0
    since_push_s: float | None = None
    blocked_s: float | None = None
    times: StepTimes | None = None
    scalars: tuple[Series, ...] = ()


def thinned(points: Collection[Point]) -> tuple[Point, ...]:
    """Merge points into at most POINTS_MAX intervals of steps, in ascending order.

    The intervals are aligned, and their width is a power of two, so the points of different ranks fall into the same
    intervals.
    """
    steps = [point.step for point in points]
    first, last, shift = min(steps, default=0), max(steps, default=0), 0
    while (last >> shift) - (first >> shift) >= POINTS_MAX:
        shift += 1
    merged: dict[int, Point] = {}
    for point in points:
        if (known := merged.get(point.step >> shift)) is not None:
            point = Point(max(known.step, point.step), known.total + point.total, known.count + point.count)
        merged[point.step >> shift] = point
    return tuple(merged[interval] for interval in sorted(merged))
