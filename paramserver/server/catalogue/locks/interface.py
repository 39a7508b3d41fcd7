"""Defines what locks and barriers share: long polling, and the methods that they call on the metadata group's leader.

`CatalogueLeader` implements and documents `LockLeader`. `Waiters` wakes only the polls whose condition is true.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Protocol

from paramserver.server.catalogue.locks.records import LockCommand
from paramserver.server.catalogue.sessions import CommandResult

WAIT_MS_MAX = 2000


class Waiters:
    def __init__(self) -> None:
        self._conditions: dict[asyncio.Event, Callable[[], bool]] = {}

    async def until(self, condition: Callable[[], bool], wait_ms: int) -> None:
        """Return when the condition holds, after `wait_ms`, or after `wake(everybody=True)`."""
        if not wait_ms or condition():
            return
        woken = asyncio.Event()
        self._conditions[woken] = condition
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(wait_ms, WAIT_MS_MAX) / 1000):
                    await woken.wait()
        finally:
            del self._conditions[woken]

    def wake(self, *, everybody: bool = False) -> None:
        for woken, condition in self._conditions.items():
            if everybody or condition():
                woken.set()


class Term(Protocol):
    term: int


class LockLeader(Protocol):
    def require_leadership(self) -> Term: ...

    async def confirmed(self) -> None: ...

    async def commit(self, command: LockCommand) -> CommandResult: ...

    def now_ms(self) -> int: ...
