"""The calls `Join` and `Init` on a server that belongs to a cluster. `membership/lobby.py` is the other side."""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.storage.identity import NodeIdentity
from paramserver.server.calls.handlers import Context
from paramserver.server.catalogue import protos
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP, founding_id, read_terms
from paramserver.server.catalogue.leader import CatalogueLeader
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.placement.records import ADDRESS_CHARACTERS_MAX
from paramserver.server.config import split_address
from paramserver.server.peers.groups import Groups
from paramserver.server.peers.unary_client import UnaryClient
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.methods import Method

CONSULT_TIMEOUT_S = 2.0


async def consult(unary: UnaryClient, address: str, *, patient: bool = False) -> pb.ConsultResponse:
    """Ask the server at the address what it is, whichever cluster it belongs to. Raises `Refusal`."""
    request, path = pb.ConsultRequest(), Method.CONSULT.path
    return await unary.call(
        address, path, request, pb.ConsultResponse, CONSULT_TIMEOUT_S, patient=patient, any_cluster=True
    )


async def call_back(unary: UnaryClient, address: str) -> pb.ConsultResponse:
    """Make sure that the cluster reaches a server at the address that it is about to record."""
    try:
        return await consult(unary, address, patient=True)
    except Refusal as refusal:
        cause = refusal.message.rpartition("last error: ")[2]
        raise Refusal(Reason.NOT_READY, f"the cluster cannot reach this server at {address}: {cause}") from None


@dataclass(frozen=True, slots=True, kw_only=True)
class Charter:
    """What a new server must learn. `terms` comes from `bootstrap.terms`, and `members` lists the founders."""

    identity: NodeIdentity
    terms: str
    members: Mapping[NodeId, str]

    def founders(self) -> dict[NodeId, bytes]:
        """Return the data directories on which `cluster init` founded the cluster, or nothing once one is replaced."""
        identity = self.identity
        known = {**identity.peers, identity.node: identity.uuid}
        founders = {node: known.get(node, b"") for node in self.members}
        return founders if founding_id(founders) == identity.founding else {}


class JoinService:
    def __init__(
        self,
        charter: Charter,
        leader: CatalogueLeader,
        machine: CatalogueMachine,
        groups: Groups,
        unary: UnaryClient,
    ) -> None:
        self._charter = charter
        self._leader = leader
        self._machine = machine
        self._groups = groups
        self._unary = unary

    async def init(self, _request: pb.InitRequest, _context: Context = None) -> pb.InitResponse:
        identity, token_digest = self._charter.identity, read_terms(self._charter.terms).token_digest
        return pb.InitResponse(cluster=identity.cluster, name=identity.name, token_digest=token_digest)

    async def join(self, request: pb.JoinRequest, _context: Context = None) -> pb.JoinResponse:
        self._check(request)
        charter, identity = self._charter, self._charter.identity
        response = pb.JoinResponse(
            cluster=identity.cluster,
            terms=charter.terms,
            members=charter.members,
            founding=pb.Founding(id=identity.founding, time_ms=identity.founded_ms),
            name=identity.name,
        )
        founders = charter.founders()
        if founder := next((node for node, uuid in founders.items() if uuid == request.node_uuid), 0):
            response.node, response.founder = founder, True
            response.founders.update(founders)
        elif self._leader.leads:
            if (await call_back(self._unary, request.address)).node_uuid != request.node_uuid:
                raise Refusal(
                    Reason.NOT_READY, f"the cluster reaches another server at {request.address}; check --listen"
                )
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
        if request.protocol != (protocol := self._charter.identity.protocol):
            raise Refusal(
                Reason.WRONG_CLUSTER, f"the cluster runs {protocol}; start this server with --protocol {protocol}"
            )
