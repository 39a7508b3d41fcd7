"""Describes how far the script has come in the current step. `tracking.py` defines records and marks."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from paramserver.worker.adapters.pytorch.resume.stacks import Stack


class LoopStyle(Enum):
    """How the script begins its steps. Its first mark decides this."""

    UNMARKED = auto()
    MARK_THEN_FETCH = auto()
    FETCH_THEN_MARK = auto()


class Phase(Enum):
    """A step starts as OPEN. A mark makes it MARKED, and the first gradient moves it to one of the last two phases."""

    OPEN = auto()
    MARKED = auto()
    COMPUTING_UNMARKED = auto()
    COMPUTING_MARKED = auto()


@dataclass
class StepState:
    """The state of one step. The next step starts with a new instance."""

    phase: Phase = Phase.OPEN
    record: bytes | None = None
    """The encoded state at the beginning of the step."""
    before_fetch: bytes | None = None
    """The state before the step's batch was fetched, if the script fetched it before the mark."""
    record_sent: bool = False
    batch_fetched: bool = False
    batches_counted: bool = False
    place: Stack = ()
    """Where the script has called `step()`, if this step has no mark."""
    continues: bool = False
    """Whether this step belongs to the iteration of the previous step."""
    within_marks: bool = False
    """Whether this step continues an iteration that the script has marked."""

    @property
    def marked(self) -> bool:
        return self.phase in (Phase.MARKED, Phase.COMPUTING_MARKED)

    @property
    def computing(self) -> bool:
        return self.phase in (Phase.COMPUTING_UNMARKED, Phase.COMPUTING_MARKED)

    def start_computing(self) -> None:
        self.phase = Phase.COMPUTING_MARKED if self.marked else Phase.COMPUTING_UNMARKED
