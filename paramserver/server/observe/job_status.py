"""A training job as the leader of the metadata group reports it, as frozen dataclasses. Text is not escaped."""

from __future__ import annotations

from paramserver.consensus.core.dataclass import dataclass
from paramserver.wire.job_reports import StepTimes

COMPUTING, EXCHANGING, SILENT, CONNECTED = "computing", "exchanging", "silent", "connected"
"""The states of a held rank. A silent worker has stopped reporting, and a connected one has not reported yet."""
LOST, LEFT, ABSENT = "lost", "left", "absent"
"""The states of a free rank: its lease has expired, its worker has released it, or it was never claimed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RankRow:
    """One rank. `waited_s` is how long the others have recently waited for it per step, and `waited_share` is that
    time as a share of the step.
    """

    rank: int
    state: str
    host: str = ""
    device: str = ""
    step: int | None = None
    since_push_s: float | None = None
    restarts: int = 0
    waited_s: float = 0.0
    waited_share: float = 0.0
    times: StepTimes | None = None


@dataclass(frozen=True, slots=True)
class Scalar:
    """A number that the pushes carry, averaged over the ranks. `curve` has pairs of a step and a value."""

    name: str
    step: int
    value: float
    curve: tuple[tuple[int, float], ...] = ()


@dataclass(frozen=True, slots=True)
class Event:
    ago_s: float
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class JobReport:
    """The protobuf file describes the fields."""

    model: int
    name: str
    mode: str
    step: int | None = None
    steps_per_s: float | None = None
    workers: int = 0
    rank_count: int = 0
    silent: int = 0
    lost: int = 0
    times: StepTimes | None = None
    quick_times: StepTimes | None = None
    waited_median_s: float = 0.0
    stuck_s: float = 0.0
    idle_s: float = 0.0
    ranks: tuple[RankRow, ...] = ()
    scalars: tuple[Scalar, ...] = ()
    events: tuple[Event, ...] = ()


@dataclass(frozen=True, slots=True)
class AwaitedReport:
    """The ranks from which a group's leader lacks a gradient or a gathered value."""

    model: int
    step: int
    ranks: tuple[int, ...]
