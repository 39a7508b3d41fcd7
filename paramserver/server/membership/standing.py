"""Finds out why a handshake with a peer fails, and what this server must do about it (I8 one-founding).

A rejection alone proves nothing, because either node may have been away while the cluster changed. The server therefore
consults the peer, and acts only on what the metadata group has recorded:

| The peer has | This server |
|---|---|
| a newer node list with this data directory | adopts the list |
| a newer node list with another directory for this node | sets its directory aside, and waits to be rebuilt |
| an older cluster that still has a leader | sets its directory aside, and waits for that cluster |
| a younger cluster, as do all other members | exits, because its own cluster is gone |
| a leader that needs other arithmetic or features | exits |
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable

from paramserver.common.errors import Refusal
from paramserver.consensus.transport.grpc.introduction import Introductions
from paramserver.net.identity import ClusterIdentity
from paramserver.server.assembly import Assembly
from paramserver.server.catalogue.placement.facts import Founding
from paramserver.server.disk import Disk
from paramserver.server.membership.set_aside import Excluded
from paramserver.server.rpc.unary_client import UnaryClient
from paramserver.server.start_errors import CannotStart
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.messages import read
from paramserver.wire.methods import Method

CONSULT_TIMEOUT_S = 2.0


class Standing:
    def __init__(self, disk: Disk, parts: Assembly, introductions: Introductions, unary: UnaryClient) -> None:
        self._disk = disk
        self._parts = parts
        self._introductions = introductions
        self._unary = unary
        self._foreign: set[str] = set()
        """The addresses whose latest response came from a recreation of this cluster."""

    async def settle_disputes(self) -> None:
        """Consult each peer with which a handshake has failed. Raises `Excluded` or `CannotStart`."""
        addresses = sorted(self._introductions.disputes)
        self._introductions.disputes.clear()
        if self._disk.identity.activated:  # An empty directory has nothing to lose, and waits in any case.
            await self.consult(addresses)

    async def consult(self, addresses: Iterable[str]) -> None:
        """Compare this server's records with those at the addresses. Raises `Excluded` or `CannotStart`."""
        identity = self._disk.identity
        for address, response in (await self._ask_all(addresses)).items():
            theirs = ClusterIdentity(response.cluster, frozenset(response.folders), response.founding.id)
            self._foreign.discard(address)
            if not theirs.begun_anew(self._disk.cluster()):
                if theirs.cluster == identity.cluster:
                    await self._follow(address, response)
            elif read(Founding, response.founding).is_older_than(Founding(identity.founding, identity.founded_ms)):
                await self._yield_if_led(address, response)
            else:
                self._foreign.add(address)
        self._check_own_cluster_exists()

    async def _follow(self, address: str, response: pb.ConsultResponse) -> None:
        """Act on the response of a node of the same cluster."""
        identity, groups, directory = self._disk.identity, self._parts.groups, response.directory
        if directory.version > max(groups.directory, identity.admitted_at):
            recorded = next((node.node_uuid for node in directory.nodes if node.node == identity.node), b"")
            if recorded not in (b"", identity.uuid):
                raise Excluded(
                    f"node {identity.node} now has data directory {recorded.hex()}, as the server at {address} "
                    f"reports, so this server gives up directory {identity.uuid.hex()} and rejoins as an empty one",
                    read(Founding, response.founding),
                )
            with contextlib.suppress(Refusal):  # The first lists of a new cluster lack some of its nodes.
                await self._parts.hosting.adopt(directory)
        node = groups.node_at(address)
        if response.leads and node in self._introductions.incompatible:
            raise CannotStart(self._introductions.refusals[node])

    async def _yield_if_led(self, address: str, response: pb.ConsultResponse) -> None:
        """A leftover directory of a deleted cluster must not stop its successor, so the older one needs a leader."""
        identity, theirs = self._disk.identity, read(Founding, response.founding)
        members = await self._ask_all(
            node.address for node in response.directory.nodes if node.state != pb.NODE_REMOVED
        )
        if any(one.leads and one.founding.id == theirs.id for one in members.values()):
            raise Excluded(
                f"this server's cluster, {identity.founding[:6].hex()}, was founded while an older cluster with the "
                f"same --members, {theirs.id[:6].hex()}, was still running at {address}; the younger cluster stops "
                "serving, and paramserver backup rescue can read its models",
                theirs,
            )

    def _check_own_cluster_exists(self) -> None:
        """With only one other member, either of the two directories could be the leftover."""
        groups = self._parts.groups
        others = {address for node, address in groups.addresses.items() if node != groups.node}
        if len(others) > 1 and others <= self._foreign and not self._parts.catalogue_leader.leads:
            raise CannotStart(
                f"the cluster was recreated: every other member of node {groups.node} now belongs to another cluster, "
                "so this data directory is from the old one; move it away and restart the node, which then prints how "
                "to admit it"
            )

    async def _ask_all(self, addresses: Iterable[str]) -> dict[str, pb.ConsultResponse]:
        asked = list(addresses)
        responses = await asyncio.gather(*map(self._ask, asked))
        return {address: one for address, one in zip(asked, responses, strict=True) if one is not None}

    async def _ask(self, address: str) -> pb.ConsultResponse | None:
        """Return None if the server does not respond, or runs a release before 0.10.0."""
        try:
            return await self._unary.call(
                address,
                Method.CONSULT.path,
                pb.ConsultRequest(),
                pb.ConsultResponse,
                CONSULT_TIMEOUT_S,
                any_cluster=True,
            )
        except Refusal:
            return None
