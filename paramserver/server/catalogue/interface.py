"""Declares the methods that the catalogue's subpackages call on the leader of the metadata group (group 0).

`CatalogueLeader` implements and documents them. Each subpackage extends one of these protocols with whatever else it
needs, so that it never imports the leader.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from paramserver.consensus.core.interface import NodeId
from paramserver.server.catalogue.commands import ClientCommand
from paramserver.server.catalogue.ranks.leases import LeaseKey
from paramserver.server.catalogue.reconciler import ShardReconciler
from paramserver.server.catalogue.sessions import CommandResult, SessionProof
from paramserver.server.catalogue.state import ModelId, ModelRecord


class CurrentTerm(Protocol):
    reconciler: ShardReconciler


class LeaderView(Protocol):
    """Read access to the leader. `require_leadership` and `describe` raise `Refusal` if this node is not the leader."""

    def require_leadership(self) -> CurrentTerm: ...

    def describe(self, *, model: ModelId) -> ModelRecord: ...

    def lacking(self, feature: str, /) -> Sequence[NodeId]: ...


class ClientRequests(LeaderView, Protocol):
    """Commits commands in a client's session, and starts the leases that they grant."""

    def answered(self, caller: SessionProof) -> bool: ...

    async def commit_for(self, caller: SessionProof, command: ClientCommand) -> CommandResult: ...

    def renewed(self, key: LeaseKey) -> None: ...
