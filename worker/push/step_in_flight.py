"""Records the progress of the step that an engine is pushing, and the calls that wait for it."""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import TypeAlias

from paramserver.errors import ParameterServerError
from paramserver.worker.pull.destination import Target
from paramserver.worker.push.contributions import Contributions
from paramserver.worker.push.local_update import LocalStep
from paramserver.worker.push.shard_push import ShardPush
from paramserver.worker.transport.retry import Budget

Ended: TypeAlias = "Callable[[StepInFlight, BaseException | None], None]"
"""Receives the step and any error when a wait ends. Any thread may call it, also more than once."""


@dataclass(slots=True, eq=False)
class Wait:
    """A call that waits for a step. Without a `budget`, it has no deadline, and does not keep the step going."""

    ended: Ended
    budget: Budget | None = None
    check_s: float = math.inf
    """When the budget must be checked next, on the event loop's clock."""
    slow_s: float = math.inf
    """When the servers are first asked which ranks the step waits for."""


class StepInFlight:
    """A step that has begun.

    Attributes:
        tensors: The destination of the updated weights, or None if the caller does not want them.
        shards: The blocks of the step, by Raft group.
        version: The version of every block after the step. It exceeds `step + 1` if the other ranks continued training
            without this rank.
        is_over: Whether the step is done, or has failed with `error`.
        lock: Held while the step ends, and while a wait begins or expires.
        tasks: The step's work on the event loop, by purpose. A finished task stays, so that it is not repeated.
        pulled: The blocks that these tasks have pulled.
    """

    is_over = is_paused = is_dropped = False
    error: ParameterServerError | None = None

    def __init__(
        self,
        contributions: Contributions,
        tensors: Target | None,
        shards: dict[int, ShardPush],
        local: LocalStep | None,
    ) -> None:
        self.contributions, self.tensors, self.shards, self.local = contributions, tensors, shards, local
        self.step, self.control = contributions.step, contributions.control
        self.version = self.step + 1
        self.lock = threading.Lock()
        self.waits: list[Wait] = []
        self.tasks: dict[Hashable, asyncio.Task[None]] = {}
        self.pulled: set[Hashable] = set()

    @property
    def unacknowledged(self) -> tuple[int, ...]:
        return tuple(block for shard in self.shards.values() for block in sorted(shard.unacknowledged))

    @property
    def pending(self) -> list[int]:
        """The groups from which the step still needs acknowledgements."""
        return [] if self.is_dropped else [group for group, shard in self.shards.items() if shard.unacknowledged]

    @property
    def carries_position(self) -> bool:
        """Whether the step's position is sent with its blocks, instead of being stored before them."""
        return any(shard.position for shard in self.shards.values())

    @property
    def progress(self) -> int:
        return len(self.pulled) + sum(shard.progress for shard in self.shards.values())

    @property
    def duplicates(self) -> int:
        return sum([len(shard.duplicates) for shard in self.shards.values()])

    def pause(self) -> None:
        self.is_paused = True
        for shard in self.shards.values():
            shard.is_paused = True

    def resume(self, wake: Callable[[], None]) -> None:
        for shard in self.shards.values():
            shard.is_paused = False
        wake()
        self.is_paused = False

    def drop(self) -> None:
        """Stop sending and receiving. A reply that has begun to arrive continues until its stream is replaced."""
        self.is_dropped = True
        for shard in self.shards.values():
            shard.is_dropped = True

    def cancel_tasks(self) -> None:
        for task in self.tasks.values():
            task.cancel()
