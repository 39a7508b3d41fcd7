"""The `Backup` and `Restore` calls of the `Admin` service, served by the leader of the metadata group (group 0).

A backup copies weights through the ordinary client calls. These two calls cover the remaining data: the access tokens,
a list of the models at one consistent moment, and the training history of a restored model.

A backup contains no token secrets, because servers store only their digests. Tokens are restored only into a cluster
that has no other tokens, and only if the backup includes a non-expiring admin token.
"""

from __future__ import annotations

import hashlib

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.interface import NodeId
from paramserver.model.spec import Mode
from paramserver.server.calls.handlers import Context
from paramserver.server.catalogue import protos
from paramserver.server.catalogue.commands import RestoreHistory
from paramserver.server.catalogue.leader import CatalogueLeader
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.sessions import SessionProof
from paramserver.server.catalogue.state import AccessToken, TokenRole
from paramserver.server.rpc.locks import LocksService
from paramserver.server.rpc.tokens import without_certificates
from paramserver.server.security.clock import ClusterClock
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.messages import read

NUMBER_MAX = 2**62
"""The limit on restored view numbers and lease epochs. These counters keep increasing after the restore, so they need
room to grow.
"""


class BackupService:
    """Serves `Backup` and `Restore`. `secured` is true if the server uses TLS."""

    def __init__(
        self, leader: CatalogueLeader, machine: CatalogueMachine, *, secured: bool, wall: ClusterClock | None = None
    ) -> None:
        self._locks = LocksService(leader, machine, wall)
        self._leader = leader
        self._machine = machine
        self._secured = secured

    async def backup(self, request: pb.BackupRequest, context: Context = None) -> pb.BackupResponse:
        await self._leader.confirmed()
        if self._leader.opening.is_closed:
            # A scheduled backup of the empty cluster would succeed, and then delete the backups that it waits for.
            hint = "run paramserver backup restore, or paramserver cluster open"
            raise Refusal(Reason.CONFLICT, "the cluster is closed, so its backup would be incomplete", hint=hint)
        if request.session:
            return await self._cut(request)
        return pb.BackupResponse(tokens=map(protos.from_token, self._machine.placement.tokens.values()))

    async def _cut(self, request: pb.BackupRequest) -> pb.BackupResponse:
        caller = SessionProof(request.session, 0, hashlib.sha256(request.secret).digest())
        cut = await self._leader.backups.cut(caller)
        response = pb.BackupResponse(tokens=map(protos.from_token, cut.tokens), lease_ms=self._leader.lease_ms)
        response.lock_token = self._machine.locks.last_token
        for number, model in cut.models.items():
            if model.loading or (model.spec.mode is Mode.PUBLISHED and not model.published):
                continue
            one = response.models.add(model=protos.from_model(model))
            # Omit the model's spec, because the specs of all models might not fit in one response. A spec never
            # changes, so it need not be captured at the same moment as the other data.
            one.model.ClearField("spec")
            if number in cut.pinned and model.pin is not None:
                one.pin, one.step = model.pin.number, model.pin.step
        return response

    async def restore(self, request: pb.RestoreRequest, context: Context = None) -> pb.RestoreResponse:
        """Restore the metadata in the request. Repeating the call is safe, because existing data is kept."""
        await self._leader.confirmed()
        if request.HasField("history"):
            await self._restore_history(request.history)
        if request.lock_token and not request.check_only:
            await self._locks.raise_tokens(request.lock_token)
        behind = await self._restore_tokens(request)
        if request.open and not request.check_only:
            await self._leader.opening.open()
        closed = self._leader.opening.is_closed
        return pb.RestoreResponse(behind=behind, closed=closed, lock_token=self._machine.locks.last_token)

    async def _restore_history(self, message: pb.RestoreHistory) -> None:
        history = read(RestoreHistory, message)
        if any(not 0 < number < NUMBER_MAX for number in (*(one.view for one in history.rounds), *history.epochs)):
            raise invalid("history", f"views and epochs from 1 to {NUMBER_MAX - 1}", "others")
        await self._leader.commit(history)

    async def _restore_tokens(self, request: pb.RestoreRequest) -> tuple[NodeId, ...]:
        wanted = [_read(one) for one in request.tokens]
        if not wanted:
            return ()
        if not self._secured:
            raise without_certificates()
        if others := [one for token, one in self._machine.placement.tokens.items() if one not in wanted]:
            raise Refusal(
                Reason.CONFLICT,
                f"the cluster already has access tokens, such as {others[0].token}",
                hint="restore the backup into a new cluster",
            )
        # As soon as one token exists, callers without a token are locked out. Create an admin token first.
        wanted.sort(key=lambda one: not _administers(one))
        if not _administers(wanted[0]):
            raise Refusal(Reason.CONFLICT, "these tokens include no non-expiring admin token")
        if request.check_only:
            return ()
        for token in wanted[:-1]:
            await self._leader.commit(token)
        return await self._leader.change_token(wanted[-1])


def _administers(token: AccessToken) -> bool:
    return token.role is TokenRole.ADMIN and not token.ends_s


def _read(message: pb.AccessToken) -> AccessToken:
    try:
        return protos.to_token(message)
    except ValueError:
        raise invalid("tokens.role", "1, 2 or 3", message.role) from None
