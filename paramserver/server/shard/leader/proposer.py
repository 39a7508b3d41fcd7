"""Defines the interfaces through which aggregators and initializations use their group's leader."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import GroupId, NodeId, Payload
from paramserver.consensus.runtime.interface import Outcome
from paramserver.server.shard.effects import Effects
from paramserver.server.shard.leader.step_metrics import StepObserver
from paramserver.server.shard.leader.streams import Stream
from paramserver.server.shard.leader.window import SumWindow
from paramserver.server.shard.options import LeaderOptions

SUM_THREAD = "sum"
T = TypeVar("T")


class ShardProposer(Protocol):
    """The methods needed to turn runs into log entries. `ShardLeader` implements and documents them."""

    group: GroupId
    effects: Effects
    sum_window: SumWindow

    @property
    def term(self) -> int: ...

    def run(self, thread: str, work: Callable[[], T], done: Callable[[T], None]) -> None: ...

    def propose(self, payload: Payload, crc: int, done: Callable[[Outcome], None]) -> None: ...

    def retry_pending(self) -> None: ...

    def end(self, stream: Stream, refusal: Refusal) -> None: ...

    def not_leader(self) -> Refusal: ...


class AggregatorHost(ShardProposer, Protocol):
    """The additional members that a `ModelPushes` and the `StreamRegistry` need from `ShardLeader`."""

    step_metrics: StepObserver
    options: LeaderOptions
    lacking: Callable[[str], Sequence[NodeId]]
    after_input: Callable[[Callable[[], None]], object]

    @property
    def accepts_gradients(self) -> bool: ...

    def count(self, name: str, amount: int = 1) -> None: ...

    def alarm(self, message: str) -> None: ...

    def confirm(self, done: Callable[[bool], None]) -> None: ...

    def values_changed(self) -> None: ...
