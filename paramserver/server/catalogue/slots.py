"""Bounds the commands to data groups that are in flight, and chooses the next one.

Invariant: models that a client waits for go first. After a failover a new leader has work for every model, and clients
must not wait for all of it. Must not know: what the commands are.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from paramserver.server.catalogue.state import ModelId


class ModelSlots:
    """`usual` slots for all models, and `urgent` more for wanted ones."""

    def __init__(self, usual: int, urgent: int) -> None:
        self._usual = usual
        self._urgent = urgent
        self._taken = 0
        self._wanted: Counter[ModelId] = Counter()
        self._waiting: dict[ModelId, deque[asyncio.Future[None]]] = {}
        """In the order in which they came."""

    @contextmanager
    def wanted(self, model: ModelId) -> Iterator[None]:
        """Within this block a client waits for that model."""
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
        """Hold a slot for the block."""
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
