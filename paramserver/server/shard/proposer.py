"""The part of a data group's leader that turns the frames of streams into log entries."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, TypeVar

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import GroupId, Payload
from paramserver.consensus.runtime.interface import Outcome
from paramserver.server.shard.effects import Effects
from paramserver.server.shard.spectator import StepObserver
from paramserver.server.shard.streams import Stream
from paramserver.server.shard.window import SumWindow

SUM_THREAD = "sum"
T = TypeVar("T")


class ShardProposer(Protocol):
    """What both gradients and initial values need. `ShardLeader` implements and documents it."""

    group: GroupId
    effects: Effects
    sum_window: SumWindow

    @property
    def term(self) -> int: ...

    def run(self, thread: str, work: Callable[[], T], done: Callable[[T], None]) -> None: ...

    def propose(self, payload: Payload, crc: int, done: Callable[[Outcome], None]) -> None: ...

    def look_again(self) -> None: ...

    def end(self, stream: Stream, refusal: Refusal) -> None: ...

    def not_leader(self) -> Refusal: ...


class AggregatorHost(ShardProposer, Protocol):
    """What an aggregator needs from its group's leader."""

    spectator: StepObserver

    @property
    def takes(self) -> bool: ...

    def count(self, name: str) -> None: ...

    def alarm(self, message: str) -> None: ...

    def confirm(self, done: Callable[[bool], None]) -> None: ...

    def values_changed(self) -> None: ...
