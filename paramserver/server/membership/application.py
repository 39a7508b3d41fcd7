"""Finds the cluster behind `--join-cluster`, as a worker would, and asks it for this server's number."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from paramserver.common.errors import Reason, Refusal
from paramserver.common.listing import listed
from paramserver.consensus.core.dataclass import dataclass
from paramserver.net import hosts
from paramserver.net.identity import ClusterIdentity
from paramserver.net.one_cluster import Search, identity_of
from paramserver.server.catalogue.bootstrap import token_digest
from paramserver.server.config import NodeConfig
from paramserver.server.peers.unary_client import UnaryClient
from paramserver.server.start_errors import CannotStart
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.methods import Method

DESCRIBE_TIMEOUT_S = 1.0
JOIN_TIMEOUT_S = 4.0


async def _no_problem(_address: str) -> str:
    return ""


@dataclass(frozen=True, slots=True)
class Surroundings:
    """`expand` resolves names that have several hosts, and may block. `tls_problem` explains a failed connection."""

    expand: Callable[[Sequence[str]], list[str]] = hosts.expanded
    tls_problem: Callable[[str], Awaitable[str]] = _no_problem

    async def other_hosts(self, config: NodeConfig) -> list[str]:
        """Return the hosts of `--join-cluster`, except this server under any of its addresses."""
        found = hosts.by_address(await asyncio.to_thread(self.expand, config.join_cluster))
        return [one for one in found if one != config.address and not hosts.is_second_address(one, of=config.address)]


class Application:
    """The request of the server with the data directory `uuid`. Repeating it never uses a second number."""

    def __init__(self, config: NodeConfig, uuid: bytes, unary: UnaryClient, surroundings: Surroundings) -> None:
        self._config = config
        self._unary = unary
        self._surroundings = surroundings
        self._request = pb.JoinRequest(
            address=config.address, node_uuid=uuid, token_digest=token_digest(config.token), protocol=config.protocol
        )
        self._obstacles: dict[str, str] = {}
        self._rejecting: set[str] = set()

    @property
    def obstacles(self) -> str:
        """Why no server assigned a number in the last round."""
        rejections_first = sorted(self._obstacles, key=lambda address: (address not in self._rejecting, address))
        found = [f"{address}: {self._obstacles[address]}" for address in rejections_first]
        return listed(found) or "--join-cluster names no other server"

    async def submit(self) -> pb.JoinResponse | None:
        """Make one attempt, and return the assignment or None.

        Raises `CannotStart` if all other hosts reject this server.
        """
        self._obstacles, self._rejecting = {}, set()
        addresses = await self._surroundings.other_hosts(self._config)
        search = Search(addresses, name=self._config.cluster_name, is_own=self._is_listed_in)
        try:
            if (described := await search.run(self._describe)) is not None:
                members, strangers = search.hosts_of(described), self._rejecting
                if (assignment := await self._apply(members, identity_of(described))) is not None:
                    return assignment
                if self._rejecting:
                    self._exit_if_rejected_by_all(addresses, {*members, *strangers})
                return None
        except Refusal as refusal:
            self._obstacles = {",".join(self._config.join_cluster): f"{refusal.message}; {refusal.hint}"}
            return None
        self._exit_if_rejected_by_all(addresses, self._rejecting)
        return None

    def _is_listed_in(self, description: pb.ClusterDescription) -> bool:
        return any(node.node_uuid == self._request.node_uuid for node in description.nodes)

    def _exit_if_rejected_by_all(self, addresses: list[str], rejecting: set[str]) -> None:
        """A host that is silent or waits may belong to the right cluster, and a name's only record may be stale."""
        is_one_record = len(addresses) == 1 and addresses[0] not in self._config.join_cluster
        if self._rejecting and rejecting.issuperset(addresses) and not is_one_record:
            raise CannotStart(f"cannot join the cluster: {self._obstacles[min(self._rejecting)]}")

    async def _describe(self, address: str) -> pb.ClusterDescription | None:
        """Return None unless the server belongs to a cluster with this server's token."""
        method, request = Method.DESCRIBE_CLUSTER, pb.DescribeClusterRequest()
        try:
            found = await self._unary.call(address, method.path, request, pb.ClusterDescription, DESCRIBE_TIMEOUT_S)
            is_candidate = self._config.cluster_name in ("", found.name)
            if is_candidate and found.token_digest not in ("", self._request.token_digest):
                raise Refusal(Reason.WRONG_CLUSTER, "this server's --token differs from the cluster's")
        except Refusal as refusal:
            self._obstacles[address] = await self._explain(address, refusal)
            return None
        return found

    async def _apply(self, addresses: list[str], cluster: ClusterIdentity) -> pb.JoinResponse | None:
        """Ask these servers of the cluster, and then the servers that they name."""
        asked, is_welcome, self._rejecting = set[str](), False, set()
        while addresses:
            asked.update(addresses)
            named: list[str] = []
            calls = [asyncio.create_task(self._ask(address, cluster)) for address in addresses]
            try:
                for call in asyncio.as_completed(calls):
                    if (response := await call) is not None:
                        if response.node:
                            return response
                        is_welcome = True
                        named += response.others
            finally:
                for task in calls:
                    task.cancel()
            addresses = sorted(set(named) - asked - {self._config.address})
        if is_welcome:
            self._rejecting.clear()
        return None

    async def _ask(self, address: str, cluster: ClusterIdentity) -> pb.JoinResponse | None:
        try:
            response = await self._unary.call(
                address, Method.JOIN.path, self._request, pb.JoinResponse, JOIN_TIMEOUT_S, cluster=cluster
            )
        except Refusal as refusal:
            self._obstacles[address] = await self._explain(address, refusal)
            return None
        self._obstacles[address] = "it does not lead the metadata group"
        return response

    async def _explain(self, address: str, refusal: Refusal) -> str:
        # With a field, the error means that another cluster has taken the address since it was described.
        if refusal.reason in (Reason.WRONG_CLUSTER, Reason.FORBIDDEN) and refusal.field not in ("cluster", "folders"):
            self._rejecting.add(address)
            return f"{refusal.message} (reported by {address})"
        if "failed to connect" in refusal.message and (problem := await self._surroundings.tls_problem(address)):
            self._rejecting.add(address)
            return problem
        return refusal.message.rpartition("last error: ")[2]
