"""Connects a server's data directory and transport to its `Assembly`, and takes it to its place in the cluster."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Collection, Container
from typing import NoReturn

from paramserver.consensus.core.interface import NodeId
from paramserver.net.identity import ID_BYTES
from paramserver.server import assembly
from paramserver.server.catalogue.placement.facts import Founding
from paramserver.server.catalogue.placement.moved import Told
from paramserver.server.catalogue.state import NodeRecord
from paramserver.server.config import NodeConfig
from paramserver.server.directory import save as save_directory
from paramserver.server.disk import Disk
from paramserver.server.features import why_too_old
from paramserver.server.membership.application import Surroundings
from paramserver.server.membership.node_features import NodeFeatures
from paramserver.server.membership.sealing import seal_when_needed
from paramserver.server.membership.standing import Standing
from paramserver.server.membership.startup import Startup, Transport
from paramserver.server.peers.unary_client import UnaryClient
from paramserver.server.rpc.joining import Charter


class Member:
    """Create this before the server's `Assembly`, which needs `storage()` and `network()`, and then call `attach`.

    `features` lists this server's features. `now_s` returns the Unix time.
    """

    def __init__(
        self,
        config: NodeConfig,
        disk: Disk,
        transport: Transport,
        unary: UnaryClient,
        *,
        features: Collection[str],
        surroundings: Surroundings,
        now_s: Callable[[], float],
        random_bytes: Callable[[int], bytes] = os.urandom,
    ) -> None:
        self._config = config
        self._disk = disk
        self._transport = transport
        self._introductions = transport.introductions
        self._unary = unary
        self._own_features = features
        self._surroundings = surroundings
        self.now_s = now_s
        self._random_bytes = random_bytes

    # --- wiring

    def storage(self) -> assembly.Storage:
        disk = self._disk
        return assembly.Storage(
            directory=disk.identity,
            save=lambda directory: save_directory(disk.filesystem, self._config.data_dir, directory),
            run_blocking=asyncio.to_thread,
            on_addresses_recorded=lambda: disk.identity.take_up(disk.listed),
        )

    def network(self) -> assembly.Network:
        config, disk = self._config, self._disk
        return assembly.Network(
            addresses=self._disk.listed.addresses,
            peers=self._transport,
            unary=self._unary,
            members=self._members,
            reported_addresses=self._reported_addresses,
            nodes_without=lambda name: self._features.lacking(name),
            peer_starts_closed=lambda: self._features.peer_starts_closed(),
            witness=self,
            charter=Charter(identity=disk.identity, terms=disk.listed.terms, members=config.members),
        )

    def attach(self, parts: assembly.Assembly) -> None:
        introductions = self._introductions
        self._parts = parts
        self._standing = Standing(
            self._config,
            self._disk,
            parts,
            introductions,
            self._unary,
            hosts=lambda: self._surroundings.other_hosts(self._config),
            connected=lambda: self._transport.connected,
        )
        self._startup = Startup(self._config, self._disk, parts, self._transport, self._standing)
        self._features = NodeFeatures(
            parts,
            introductions,
            own=self._own_features,
            connected=lambda: self._transport.connected,
        )
        parts.groups.moved = dict(self._disk.moved)
        introductions.on_address = parts.groups.adopt_reported_address
        introductions.in_use = self._features.in_use
        introductions.why_too_old = why_too_old

    def _members(self) -> dict[NodeId, NodeRecord]:
        """Return the nodes whose data directories this node knows."""
        uuids = {**self._disk.identity.peers, self._config.node: self._disk.identity.uuid}
        addresses = self._parts.groups.addresses
        # Only founders are registered from this list, and `cluster init` gives all of them the same flags.
        expires = bool(self._config.join_cluster)
        return {
            node: NodeRecord(node, addresses[node], uuid, expires=expires)
            for node, uuid in uuids.items()
            if node in addresses
        }

    def _reported_addresses(self) -> tuple[Told, Container[NodeId]]:
        """Return each node's (data directory uuid, address), and the nodes whose configured address has changed.

        The address that a node reports for itself takes precedence.
        """
        identity, moved = self._disk.identity, self._parts.groups.moved
        uuids = identity.peers
        reported = {
            node: (uuids[node], place) for node, place in self._introductions.addresses.items() if node in uuids
        }
        return {**moved, **reported, identity.node: (identity.uuid, self._config.address)}, set(moved)

    # --- `registrar.Witness`

    def reported_features(self, node: NodeRecord) -> frozenset[str]:
        return self._features.reported(node)

    def outdated_nodes(self) -> frozenset[NodeId]:
        return self._features.outdated()

    def draw_founding(self) -> Founding:
        return Founding(self._random_bytes(ID_BYTES), round(self.now_s() * 1000))

    # --- the life of a member

    async def remember(self) -> None:
        """Apply the node list that was saved before the restart. Raises `CannotStart` or `Excluded`."""
        if self._disk.directory is not None:
            await self._parts.hosting.remember(self._disk.directory)
        await self._startup.check_directory()

    async def run(self, *, begin: Callable[[], None], ready: Callable[[], None]) -> NoReturn:
        """See `Startup.run`."""
        sealing = asyncio.create_task(seal_when_needed(self._disk.identity, self._features.in_use), name="sealing")
        try:
            await self._startup.run(begin=begin, ready=ready)
        finally:
            sealing.cancel()

    def alarms(self) -> list[str]:
        return self._standing.alarms()
