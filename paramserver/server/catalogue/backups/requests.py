"""Handles a client's request for a cut on the leader of the metadata group (group 0).

`cuts` takes the cut. This module keeps its result from expiring before the client can renew it: it renews the pins of
the trained models, and holds the versions of the published models.
"""

from __future__ import annotations

import asyncio
from typing import Protocol

from paramserver.common.errors import Reason, Refusal
from paramserver.server.catalogue.backups.cuts import CutRecord, Cuts
from paramserver.server.catalogue.commands import Command, TakeCut
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.publishing.holds import Holds
from paramserver.server.catalogue.ranks.leases import LeaseKey
from paramserver.server.catalogue.sessions import CommandResult, SessionProof, SessionRecord
from paramserver.server.catalogue.state import ModelId, SessionId


class TermWithCuts(Protocol):
    cuts: Cuts | None


class CutHost(Protocol):
    """The methods that `CutRequests` calls on the leader."""

    @property
    def lease_ms(self) -> int: ...

    def require_leadership(self) -> TermWithCuts: ...

    def authenticate(self, caller: SessionProof) -> SessionRecord: ...

    async def commit(self, command: Command) -> CommandResult: ...

    def renewed(self, key: LeaseKey) -> None: ...


class CutRequests:
    """The request handler. `cut` and `commit` may raise `Refusal`."""

    def __init__(self, leader: CutHost, machine: CatalogueMachine, holds: Holds) -> None:
        self._leader = leader
        self._machine = machine
        self._holds = holds

    async def cut(self, caller: SessionProof, only: ModelId | None = None) -> CutRecord:
        """Take a cut, which pins all models (or the model `only`) at the same moment. The pins belong to the caller."""
        cuts = self._leader.require_leadership().cuts
        self._leader.authenticate(caller)
        if cuts is None:
            raise Refusal(Reason.NOT_READY, "this server cannot reach other nodes")
        renewing = asyncio.create_task(self._keep_pins(caller.session))
        try:
            cut = await cuts.take(caller.session, only)
        finally:
            renewing.cancel()
        self.renew_pins(caller.session)
        return cut

    async def commit(self, command: TakeCut) -> None:
        """Commit the cut, and keep the published versions that the backup needs for one lease period.

        After that, the client must renew the holds on those versions itself.
        """
        async with self._holds.cutting:
            await self._leader.commit(command)
            self._holds.hold_for_backup(self._machine.models.values(), self._leader.lease_ms)

    def renew_pins(self, session: SessionId) -> None:
        """Renew the session's pin on every model."""
        for model in self._machine.models.values():
            if model.pinned is not None and model.pinned.session == session:
                self._leader.renewed(LeaseKey(model.model, 0, model.pinned.number, pin=True))

    async def _keep_pins(self, session: SessionId) -> None:
        """Renew the session's pins while a cut is taken. The caller cannot renew them until it gets the response."""
        while True:
            await asyncio.sleep(self._leader.lease_ms / 4 / 1000)
            self.renew_pins(session)
