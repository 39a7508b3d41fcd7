"""Tracks the leader's unreplicated state for gathers (S18 gathers-are-final).

A gather collects one small value from every rank. `machine/rank_values.py` holds the replicated values.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import TypeAlias

from paramserver.server.shard.machine.rank_values import AddGathered

Order: TypeAlias = tuple[int, int]
"""The place of a gather in the training loop, as returned by `rank_values.order_of`."""
Wake: TypeAlias = Callable[[], None]


class PushPositions:
    """Each rank's place in the training loop, inferred from its pushes.

    A rank never joins a gather that comes before its current place.
    """

    def __init__(self) -> None:
        self._orders: dict[int, Order] = {}
        self._ranks: dict[Order, int] = {}
        """A bit mask of the ranks at each place. Most ranks are at the same place, so there are few entries."""

    def note(self, rank: int, order: Order) -> None:
        if (before := self._orders.get(rank)) is not None and (others := self._ranks.pop(before) & ~(1 << rank)):
            self._ranks[before] = others
        self._orders[rank] = order
        self._ranks[order] = self._ranks.get(order, 0) | 1 << rank

    def beyond(self, order: Order) -> int:
        """Return a bit mask of the ranks that have passed the gather at `order`."""
        return sum(ranks for passed, ranks in self._ranks.items() if order < passed)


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
