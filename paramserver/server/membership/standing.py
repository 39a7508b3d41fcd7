"""Finds this server's peers, and learns what they have on record about it (I8 one-founding).

A rejected handshake alone proves nothing, because either node may have been away while the cluster changed. The server
therefore consults the peer, and adopts a newer node list. While a peer is missing, a server with `--join-cluster` also
consults all hosts that it knows of, and recognizes its peers by their data directories wherever they are.

This module only observes. `states.py` draws the conclusions.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Set

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.transport.grpc.introduction import Introductions
from paramserver.net.identity import ClusterIdentity
from paramserver.server.assembly import Assembly
from paramserver.server.catalogue.placement.facts import Founding
from paramserver.server.config import NodeConfig
from paramserver.server.disk import Disk
from paramserver.server.membership.states import Record, Rival
from paramserver.server.peers.unary_client import UnaryClient
from paramserver.server.rpc.joining import consult
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.messages import read

CHECK_S = 0.25
SEARCH_S_MIN, SEARCH_S_MAX = 0.5, 4.0
"""The interval between two searches, which doubles while the same peers are missing."""


class Standing:
    """`hosts` resolves `--join-cluster`. `connected` returns the connected peers."""

    def __init__(
        self,
        config: NodeConfig,
        disk: Disk,
        parts: Assembly,
        introductions: Introductions,
        unary: UnaryClient,
        *,
        hosts: Callable[[], Awaitable[list[str]]],
        connected: Callable[[], Set[NodeId]],
    ) -> None:
        self._config = config
        self._disk = disk
        self._parts = parts
        self._introductions = introductions
        self._unary = unary
        self._hosts = hosts
        self._connected = connected
        self._superseded = ""
        self._rivals: set[str] = set()
        """The addresses whose latest response came from another cluster with the same flags."""
        self._peer_has_models = False
        self.leader: NodeId = 0
        """The peer that has reported in the last round that it leads the metadata group, or 0."""
        self.rival_in_use = Founding()
        """The id of a rival that has a leader and a model, if there is one."""

    # --- findings

    @property
    def record(self) -> Record:
        if self.why_superseded:
            return Record.SUPERSEDED
        return Record.REMOVED if self._parts.hosting.removed else Record.CURRENT

    @property
    def why_superseded(self) -> str:
        """An operator's removal is final, but a node that healing has removed joins again."""
        config = self._config
        if self._parts.hosting.removed and config.join_cluster and self._parts.groups.nodes[config.node].expires:
            return f"node {config.node} was removed after a long silence, so this server joins again"
        return self._superseded

    @property
    def rival(self) -> Rival:
        """With only one other member, either directory could be the leftover. Only `--members` fixes the addresses."""
        groups = self._parts.groups
        others = {address for node, address in groups.addresses.items() if node != groups.node}
        if self.rival_in_use.id:
            return Rival.IN_USE
        is_everywhere = len(others) > 1 and others <= self._rivals and not self._parts.catalogue_leader.leads
        return Rival.EVERYWHERE if is_everywhere and not self._config.join_cluster else Rival.NONE

    @property
    def is_ruined(self) -> bool:
        """Whether corruption has made the directory useless for good, and healing would rebuild an empty one.

        A log that has lost records of unknown groups accepts no new replica. A replica that may have lost its vote
        never runs again, so no majority depends on such a directory (W7 forgetful-replicas).
        """
        recovery = self._disk.recovery
        has_lost_all = bool(recovery.damage) and all(group.hard_state_lost for group in recovery.groups.values())
        return has_lost_all and bool(self._config.heal_after)

    @property
    def has_models(self) -> bool:
        return self._peer_has_models or self._parts.has_models

    def alarms(self) -> list[str]:
        if not self.rival_in_use.id or not self.has_models:
            return []
        own, theirs = self._disk.identity.founding[:6].hex(), self.rival_in_use.id[:6].hex()
        both = f"this one, {own}, and {theirs} at {', '.join(sorted(self._rivals))}"
        return [f"two clusters with the same flags have models: {both}; back up what you need, and stop one of them"]

    # --- consulting

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        sought, pause_s, searched_s = set[NodeId](), SEARCH_S_MIN, loop.time()
        while True:
            await asyncio.sleep(CHECK_S)
            addresses = self._introductions.disputes | self._rivals
            self._introductions.disputes.clear()
            if self.is_ruined:
                addresses.update(self._parts.groups.addresses.values())
            if (missing := self._missing()) != sought:
                sought, pause_s = missing, SEARCH_S_MIN
            if missing and self._config.join_cluster and loop.time() - searched_s >= pause_s:
                searched_s, pause_s = loop.time(), min(2 * pause_s, SEARCH_S_MAX)
                addresses |= {*await self._hosts(), *self._parts.groups.addresses.values()}
            if self._disk.identity.activated or self._config.join_cluster:
                await self._consult(addresses - {self._config.address})

    def _missing(self) -> set[NodeId]:
        return self._parts.groups.addresses.keys() - {self._config.node} - self._connected()

    async def _consult(self, addresses: Set[str]) -> None:
        own, rivals, leader = self._disk.cluster(), {}, 0
        for address, response in (await self._ask_all(sorted(addresses))).items():
            theirs = ClusterIdentity(response.cluster, frozenset(response.folders), response.founding.id)
            if theirs.begun_anew(own):
                if theirs.folders:  # A server that only waits to be admitted says nothing about its cluster.
                    rivals[address] = response
            elif theirs.cluster == own.cluster:
                node = await self._follow(address, response)
                leader = node if response.leads else leader
        self.rival_in_use, self._rivals, self.leader = await self._in_use(rivals.values()), set(rivals), leader

    async def _follow(self, address: str, response: pb.ConsultResponse) -> NodeId:
        """Learn from a server of the same cluster. Return its number, or 0 if it is no known peer."""
        identity, directory = self._disk.identity, response.directory
        self._peer_has_models |= response.has_models
        if directory.version > max(self._parts.groups.directory - (not identity.activated), identity.admitted_at):
            self._superseded = self._superseded or self._supersession(directory, address)
            with contextlib.suppress(Refusal):  # The first lists of a new cluster lack some of its nodes.
                await self._parts.hosting.adopt(directory)
        node = next((node for node, uuid in identity.peers.items() if uuid == response.node_uuid), 0)
        if node and node not in self._connected():
            self._introductions.addresses[node] = address
        return node

    def _supersession(self, directory: pb.Directory, source: str) -> str:
        identity = self._disk.identity
        entry = next((node for node in directory.nodes if node.node == identity.node), None)
        if entry is None or entry.node_uuid in (b"", identity.uuid):
            return ""
        return (
            f"node {identity.node} now has data directory {entry.node_uuid.hex()}, as the server at {source} reports, "
            f"so this server gives up directory {identity.uuid.hex()} and rejoins as an empty one"
        )

    async def _in_use(self, rivals: Iterable[pb.ConsultResponse]) -> Founding:
        """A leftover directory of a deleted cluster must not stop its successor, so a rival needs a leader."""
        lists = {
            read(Founding, one.founding): one.directory for one in sorted(rivals, key=lambda one: one.directory.version)
        }
        for founding, directory in lists.items():
            members = await self._ask_all(node.address for node in directory.nodes if node.state != pb.NODE_REMOVED)
            if any(one.leads and one.has_models and one.founding.id == founding.id for one in members.values()):
                return founding
        return Founding()

    async def _ask_all(self, addresses: Iterable[str]) -> dict[str, pb.ConsultResponse]:
        """Omit each server that does not respond."""

        async def ask(address: str) -> pb.ConsultResponse | None:
            with contextlib.suppress(Refusal):
                return await consult(self._unary, address)
            return None

        asked = list(addresses)
        responses = await asyncio.gather(*map(ask, asked))
        return {address: one for address, one in zip(asked, responses, strict=True) if one is not None}
