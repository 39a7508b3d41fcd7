"""Tracks the leader's unreplicated state for gathers (S18 gathers-are-final).

A gather collects one small value from every rank. `machine/rank_values.py` holds the replicated values.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TypeAlias

from paramserver.model.plan import decode_plan
from paramserver.model.spec import Mode
from paramserver.server.shard.leader.streams import RankStream
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.server.shard.machine.masks import mask_of
from paramserver.server.shard.machine.rank_values import AddGathered, order_of
from paramserver.server.shard.machine.state import Shard
from paramserver.wire.runs import Run

Order: TypeAlias = tuple[int, int]
"""The place of a gather in the training loop, as returned by `rank_values.order_of`."""
Wake: TypeAlias = Callable[[], None]


class GatherProgress:
    """Each rank's place in the training loop, inferred from its pushes.

    A rank never joins a gather that comes before its current place. `streams` and `versions` belong to the aggregator,
    which keeps them current.
    """

    def __init__(self, shard: Shard, streams: Mapping[int, RankStream], versions: Sequence[int]) -> None:
        self._shard, self._streams, self._versions = shard, streams, versions
        self._elastic = shard.info.create.spec.mode is Mode.ELASTIC
        self._orders: dict[int, Order] = {}
        self._ranks: dict[Order, int] = {}
        """A bit mask of the ranks at each place. Most ranks are at the same place, so there are few entries."""

    def note_push(self, stream: RankStream, run: Run, info: ShardInfo) -> None:
        """Record how far the rank has come, because a gather must not wait for a rank that has moved past it.

        Normally, a rank may push a step early and still join that step's gathers. A restarted rank is different.
        It pushes its first step again only to get that step's sums back, and it may already be past that step's
        gathers. It therefore counts as having passed them. The exception is a rank that saves its state on the
        servers at every step (`exact`), because it resumes at a known point.
        """
        rank, step = stream.rank, run.step
        exact = run.hold and bool(decode_plan(run.plan, info.create.spec).tracked)
        order = (step + 1, 0) if step == stream.hello.resumed_step and not exact else (step, step)
        if (before := self._orders.get(rank)) is not None and (others := self._ranks.pop(before) & ~(1 << rank)):
            self._ranks[before] = others
        self._orders[rank] = order
        self._ranks[order] = self._ranks.get(order, 0) | 1 << rank

    def may_skip(self, rank: int, position: int) -> bool:
        """Return whether the rank can reach `position` without having joined every earlier gather."""
        stream = self._streams.get(rank)
        resumed = stream is not None and stream.hello.resumed_step == position
        return resumed or self._elastic

    def past(self, order: Order, info: ShardInfo) -> int:
        """Return a bit mask of the ranks that will never join the gather at `order` (S18 gathers-are-final)."""
        if self._elastic and order[0] < self._versions[0]:
            return info.contributors  # Training has continued without the calling rank.
        ranks = sum(mask for passed, mask in self._ranks.items() if order < passed)
        for later in self._shard.values.gathered.values():
            if not later.complete and order < later.order:
                ranks |= mask_of(rank for rank in later.values if self.may_skip(rank, later.position))
        return ranks

    def missing_in(self, position: int, key: str, info: ShardInfo) -> int:
        """Return a bit mask of the ranks that the gather is still waiting for."""
        gather = self._shard.values.gathered.get((position, key))
        if gather is not None and gather.complete:
            return 0
        return info.contributors & ~(0 if gather is None else gather.ranks) & ~self.past(order_of(position, key), info)


class GatherWaiters:
    """The calls that are waiting for gathers to complete.

    The calls are indexed by gather, because waking every call for each new value would take quadratic time.
    """

    def __init__(self) -> None:
        self._waiting: dict[tuple[int, int, str], dict[Wake, None]] = {}
        """The callbacks, by (model, position, key)."""

    def __bool__(self) -> bool:
        return bool(self._waiting)

    @contextlib.contextmanager
    def waiting(self, command: AddGathered, wake: Wake) -> Iterator[None]:
        name = command.model, command.position, command.key
        waiters = self._waiting.setdefault(name, {})
        waiters[wake] = None
        try:
            yield
        finally:
            del waiters[wake]
            if not waiters:
                del self._waiting[name]

    def due(self, incomplete: Callable[[int, int, str], bool]) -> list[Wake]:
        """Return the callbacks of all gathers for which `incomplete(model, position, key)` is false."""
        return [wake for name, waiters in self._waiting.items() if not incomplete(*name) for wake in waiters]
