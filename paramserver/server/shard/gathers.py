"""What a leader knows about gathers in addition to their replicated values (S18 gathers-are-final)."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import TypeAlias

from paramserver.server.shard.rank_values import AddGathered

Order: TypeAlias = tuple[int, int]
"""See `rank_values.order_of`."""
Wake: TypeAlias = Callable[[], None]


class PushPositions:
    """How far the pushes of each rank show it to be. A rank joins no gather before that point."""

    def __init__(self) -> None:
        self._orders: dict[int, Order] = {}
        self._ranks: dict[Order, int] = {}
        """Bit masks. Most ranks are at the same point, so there are few."""

    def note(self, rank: int, order: Order) -> None:
        if (before := self._orders.get(rank)) is not None and (others := self._ranks.pop(before) & ~(1 << rank)):
            self._ranks[before] = others
        self._orders[rank] = order
        self._ranks[order] = self._ranks.get(order, 0) | 1 << rank

    def beyond(self, order: Order) -> int:
        """The ranks that have passed that gather, as a bit mask."""
        return sum(ranks for passed, ranks in self._ranks.items() if order < passed)


class GatherWaiters:
    """The calls that wait for gathers. Waking all of them for each new value would be quadratic in the ranks."""

    def __init__(self) -> None:
        self._waiting: dict[tuple[int, int, str], dict[Wake, None]] = {}
        """By model, position and key."""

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
        """The waiters of all gathers for which `incomplete(model, position, key)` is false."""
        return [wake for name, waiters in self._waiting.items() if not incomplete(*name) for wake in waiters]
