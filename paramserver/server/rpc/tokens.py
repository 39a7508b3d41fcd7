"""The `Tokens` call of the `Admin` service, which creates, lists and revokes access tokens.

The leader of the metadata group (group 0) serves it. A change returns once every responsive node has received it, and
the response lists the nodes that have not. If the cluster already has the maximum number of tokens, creating another
removes an expired token to make room. The call never returns the digests of the tokens' secrets. Only backups include
them (`backup.py`).
"""

from __future__ import annotations

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.server.calls.handlers import Context
from paramserver.server.catalogue import protos
from paramserver.server.catalogue.leader import CatalogueLeader
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.state import AccessToken, TokenRole
from paramserver.server.catalogue.tokens.records import TOKENS_MAX, RevokeToken
from paramserver.server.security.clock import ClusterClock
from paramserver.server.security.tokens import check_settled, first_ended
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.messages import read


class TokensService:
    """Serves `Tokens`. `secured` is true if the server uses TLS."""

    def __init__(
        self, leader: CatalogueLeader, machine: CatalogueMachine, *, secured: bool, wall: ClusterClock | None = None
    ) -> None:
        self._wall = wall or ClusterClock()
        self._leader = leader
        self._machine = machine
        self._secured = secured

    async def tokens(self, request: pb.TokensRequest, context: Context = None) -> pb.TokensResponse:
        await self._leader.confirmed()
        known = self._machine.placement.tokens
        behind: tuple[int, ...] = ()
        match request.WhichOneof("kind"):
            case "create":
                made = self._made(request, first=not known)
                ended = first_ended(known.values(), self._wall.now_s()) if self._wall.settled else None
                if len(known) >= TOKENS_MAX and ended is not None:
                    await self._leader.commit(RevokeToken(ended.token))
                behind = await self._leader.change_token(made)
            case "revoke":
                left = [token for token in known.values() if token.token != request.revoke.token]
                if left and not any(token.role is TokenRole.ADMIN and not token.ends_s for token in left):
                    raise Refusal(
                        Reason.CONFLICT,
                        "cannot revoke the last non-expiring admin token while other tokens exist",
                        hint="create another admin token first, or revoke the other tokens first",
                    )
                behind = await self._leader.change_token(RevokeToken(request.revoke.token))
        found = [protos.from_token(token) for token in self._machine.placement.tokens.values()]
        for token in found:
            token.ClearField("digest")
        return pb.TokensResponse(tokens=found, behind=behind)

    def _made(self, request: pb.TokensRequest, *, first: bool) -> AccessToken:
        if not self._secured:
            raise without_certificates()
        if request.life_s:
            check_settled(self._wall)
        request.create.ends_s = round(self._wall.now_s()) + request.life_s if request.life_s else 0
        try:
            made = read(AccessToken, request.create)
        except ValueError:
            raise invalid("create.role", "1, 2 or 3", request.create.role) from None
        if made.role is TokenRole.ADMIN and made.models:
            raise Refusal(
                Reason.INVALID,
                "an admin token cannot be limited to some models, because it can create unlimited tokens",
                field="create.models",
                hint="omit --model, or use --role worker",
            )
        if first and (made.role is not TokenRole.ADMIN or request.life_s):
            raise Refusal(
                Reason.CONFLICT,
                "the first token must be a non-expiring admin token, because only admins can create more tokens",
                hint="paramserver token create --role admin",
            )
        return made


def without_certificates() -> Refusal:
    return Refusal(
        Reason.CONFLICT,
        "access tokens require TLS: without certificates anyone could read the tokens",
        hint="start all servers with certificates first: paramserver certs create",
    )
