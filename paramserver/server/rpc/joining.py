"""The calls `Join` and `Init` on a server that belongs to a cluster. `membership/lobby.py` is the other side."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import NodeId
from paramserver.server.catalogue import protos
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP, read_terms
from paramserver.server.catalogue.leader import CatalogueLeader
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.placement.records import ADDRESS_CHARACTERS_MAX
from paramserver.server.config import split_address
from paramserver.server.features import JOINING, require
from paramserver.server.rpc.calls import Context
from paramserver.server.rpc.groups import Groups
from paramserver.server.rpc.unary_client import UnaryClient
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.methods import Method

CALL_BACK_S = 2.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Charter:
    """What never changes in a cluster. `terms` comes from `bootstrap.terms`, and `members` lists the founders."""

    cluster: bytes
    terms: str
    protocol: str
    members: Mapping[NodeId, str]


class JoinService:
    """`is_founding` returns whether this node still waits for the other founders."""

    def __init__(
        self,
        charter: Charter,
        leader: CatalogueLeader,
        machine: CatalogueMachine,
        groups: Groups,
        unary: UnaryClient,
        *,
        is_founding: Callable[[], bool],
    ) -> None:
        self._charter = charter
        self._leader = leader
        self._machine = machine
        self._groups = groups
        self._unary = unary
        self._is_founding = is_founding

    async def init(self, _request: pb.InitRequest, _context: Context = None) -> pb.InitResponse:
        return pb.InitResponse(cluster=self._charter.cluster)

    async def join(self, request: pb.JoinRequest, _context: Context = None) -> pb.JoinResponse:
        self._check(request)
        charter = self._charter
        response = pb.JoinResponse(cluster=charter.cluster, terms=charter.terms, members=charter.members)
        founder = next((node for node, address in charter.members.items() if address == request.address), 0)
        if founder and self._is_founding():
            response.node, response.founder = founder, True
        elif self._leader.leads:
            require(JOINING, self._leader.lacking, "--join-cluster")
            await self._call_back(request)
            response.node = await self._leader.join(charter.members, request.address, request.node_uuid)
            response.directory.CopyFrom(protos.from_directory(self._machine.placement))
        else:
            addresses = map(self._groups.addresses.get, self._groups.candidates(CATALOGUE_GROUP))
            response.others.extend(filter(None, addresses))
        return response

    def _check(self, request: pb.JoinRequest) -> None:
        if len(request.address) > ADDRESS_CHARACTERS_MAX or split_address(request.address) is None:
            raise invalid("address", "host:port with a port from 1 to 65535", request.address)
        if request.token_digest != read_terms(self._charter.terms).token_digest:
            raise Refusal(Reason.WRONG_CLUSTER, "this server's --token differs from the cluster's")
        if request.protocol != self._charter.protocol:
            protocol = self._charter.protocol
            raise Refusal(
                Reason.WRONG_CLUSTER, f"the cluster runs {protocol}; start this server with --protocol {protocol}"
            )

    async def _call_back(self, request: pb.JoinRequest) -> None:
        """Make sure that the cluster reaches the server at the address that it is about to record."""
        try:
            found = await self._unary.call(
                request.address,
                Method.CONSULT.path,
                pb.ConsultRequest(),
                pb.ConsultResponse,
                CALL_BACK_S,
                patient=True,
                any_cluster=True,
            )
        except Refusal as refusal:
            cause = refusal.message.rpartition("last error: ")[2]
            raise Refusal(
                Reason.NOT_READY, f"the cluster cannot reach this server at {request.address}: {cause}"
            ) from None
        if found.node_uuid != request.node_uuid:
            raise Refusal(Reason.NOT_READY, f"the cluster reaches another server at {request.address}; check --listen")
