"""Records the progress of the step that an engine is pushing."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Hashable
from dataclasses import dataclass, field
from typing import NamedTuple

from paramserver.numerics.codecs import Values
from paramserver.wire.frames import PushKind
from paramserver.worker.pull.destination import Target
from paramserver.worker.push.control import StepControl
from paramserver.worker.push.group_step import GroupStep
from paramserver.worker.push.local_update import LocalStep


class Submitted(NamedTuple):
    """A step with its complete gradient. The fields are the arguments of `Engine.begin`."""

    step: int
    kind: PushKind
    gradient: Values | None
    tensors: Target | None
    empty: Collection[int]
    ready: None
    control: StepControl


@dataclass(slots=True, eq=False)
class StepInFlight:
    """A step that has begun.

    Attributes:
        tensors: The destination of the updated weights, or None if the caller does not want them.
        parts: The blocks of the step, by Raft group.
        done: Completes when all groups have applied the step.
        pending: The groups that have not acknowledged all their blocks.
        ready: The blocks that may be sent, if the gradient is submitted tensor by tensor.
        waiters: The number of calls that are waiting for the step.
        version: The version of every block after the step. It exceeds `step + 1` if the other ranks continued training
            without this rank.
    """

    step: int
    tensors: Target | None
    parts: dict[int, GroupStep]
    done: asyncio.Future[None]
    control: StepControl
    gradient: bool
    pending: set[int] = field(default_factory=set)
    ready: set[int] | None = None
    local: LocalStep | None = None
    waiters: int = 0
    pulled: set[Hashable] = field(default_factory=set)
    version: int = field(init=False)

    def __post_init__(self) -> None:
        self.version = self.step + 1

    @property
    def unacknowledged(self) -> tuple[int, ...]:
        return tuple(block for part in self.parts.values() for block in part.unacknowledged)

    @property
    def progress(self) -> int:
        return len(self.pulled) + sum(part.progress for part in self.parts.values())

    @property
    def duplicates(self) -> int:
        return sum(part.duplicates for part in self.parts.values())
