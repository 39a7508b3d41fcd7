"""What locks and barriers need of the metadata group's leader. `CatalogueLeader` implements and documents it."""

from __future__ import annotations

from typing import Protocol

from paramserver.server.catalogue.locks.records import LockCommand
from paramserver.server.catalogue.sessions import Answer


class Term(Protocol):
    term: int


class LockLeader(Protocol):
    def require_leadership(self) -> Term: ...

    async def confirmed(self) -> None: ...

    async def commit(self, command: LockCommand) -> Answer: ...

    def now_ms(self) -> int: ...
