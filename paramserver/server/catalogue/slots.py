"""Limits the number of commands in flight from the metadata group's leader to the data groups.

After a failover, the new leader has commands to send for every model. A client that needs one model should not have to
wait for all of those commands. A model therefore has priority while a client is waiting for it.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from paramserver.server.catalogue.state import ModelId


class ModelSlots:
    """A semaphore with `usual` slots for any model, and `urgent` extra slots for models that clients wait for."""

    def __init__(self, usual: int, urgent: int) -> None:
        self._usual = usual
        self._urgent = urgent
        self._taken = 0
        self._wanted: Counter[ModelId] = Counter()
        self._waiting: dict[ModelId, deque[asyncio.Future[None]]] = {}
        """The tasks that wait for a slot, in order of arrival."""

    @contextmanager
    def wanted(self, model: ModelId) -> Iterator[None]:
        """Give the model priority for the duration of the `with` block."""
        self._wanted[model] += 1
        self._grant()
        try:
            yield
        finally:
            self._wanted[model] -= 1
            if not self._wanted[model]:
                del self._wanted[model]

    @asynccontextmanager
    async def take(self, model: ModelId) -> AsyncIterator[None]:
        """Hold a slot for the duration of the `async with` block."""
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(model, deque()).append(turn)
        self._grant()
        try:
            await turn
            yield
        finally:
            if turn.done() and not turn.cancelled():
                self._taken -= 1
                self._grant()
            elif model in self._waiting and turn in self._waiting[model]:
                self._forget(model, turn)

    def _grant(self) -> None:
        while (model := self._next()) is not None:
            turn = self._waiting[model][0]
            self._forget(model, turn)
            if not turn.done():
                self._taken += 1
                turn.set_result(None)

    def _next(self) -> ModelId | None:
        if self._taken >= self._usual + self._urgent:
            return None
        found = next((model for model in self._wanted if model in self._waiting), None)
        if found is None and self._taken < self._usual:
            found = next(iter(self._waiting), None)
        return found

    def _forget(self, model: ModelId, turn: asyncio.Future[None]) -> None:
        self._waiting[model].remove(turn)
        if not self._waiting[model]:
            del self._waiting[model]
