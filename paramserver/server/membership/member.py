"""Takes a server from its data directory to its place in the cluster.

A new directory either founds the cluster with all other members, or waits until the metadata group admits it. The
server starts its replicas only after that, and reports that it is ready only if its peers do not reject it.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Collection, Container, Set
from typing import NoReturn, Protocol

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.transport.errors import FolderReplaced, IntroductionRefused
from paramserver.consensus.transport.grpc.introduction import Introductions
from paramserver.net.identity import ID_BYTES
from paramserver.server import assembly
from paramserver.server.catalogue.placement.absences import REBUILD_AFTER_S
from paramserver.server.catalogue.placement.facts import Founding
from paramserver.server.catalogue.placement.moved import Told
from paramserver.server.catalogue.state import NodeRecord
from paramserver.server.config import NodeConfig
from paramserver.server.directory import save as save_directory
from paramserver.server.disk import Disk
from paramserver.server.features import CLUSTER_FACTS
from paramserver.server.growth import met_existing_cluster
from paramserver.server.hosting import Peers
from paramserver.server.membership.application import Application, Surroundings
from paramserver.server.membership.node_features import NodeFeatures
from paramserver.server.membership.set_aside import Excluded
from paramserver.server.membership.standing import Standing
from paramserver.server.rpc.joining import Charter
from paramserver.server.rpc.unary_client import UnaryClient
from paramserver.server.start_errors import CannotStart

log = logging.getLogger("paramserver")

CONNECT_CHECK_S = 0.005
CONNECT_S = 0.5
"""How long a starting node waits for connections to its peers before it continues without them."""
ACCEPTANCE_CHECK_S = 0.05
STANDING_CHECK_S = 0.5
REMIND_S = 10.0
"""The interval at which a node logs that it is waiting to be admitted."""


class Transport(Peers, Protocol):
    """The part of `NodeTransport` that decides which nodes are connected."""

    introductions: Introductions

    @property
    def connected(self) -> Set[NodeId]: ...

    def start(self) -> None: ...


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
        self._application = Application(config, disk.identity.uuid, unary, surroundings)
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
            all_nodes_without=lambda name: self._features.lacking_anywhere(name),
            witness=self,
            charter=Charter(
                cluster=disk.identity.cluster, terms=disk.listed.terms, protocol=config.protocol, members=config.members
            ),
        )

    def attach(self, parts: assembly.Assembly) -> None:
        identity, introductions = self._disk.identity, self._introductions
        self._parts = parts
        self._standing = Standing(self._disk, parts, introductions, self._unary)
        self._features = NodeFeatures(
            parts,
            introductions,
            own=self._own_features,
            connected=lambda: self._transport.connected,
            founds_closed=lambda: self._config.start_closed and not identity.activated and not identity.joined,
        )
        parts.groups.moved = dict(self._disk.moved)
        introductions.on_address = parts.groups.adopt_reported_address
        introductions.in_use = self._features.in_use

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

    def records_facts(self) -> bool:
        return not self._features.lacking(CLUSTER_FACTS)

    def reported_features(self, node: NodeRecord) -> frozenset[str]:
        return self._features.reported(node)

    def outdated_nodes(self) -> frozenset[NodeId]:
        return self._features.outdated()

    def draw_founding(self) -> Founding:
        return Founding(self._random_bytes(ID_BYTES), round(self.now_s() * 1000))

    # --- the life of a member

    async def remember(self) -> None:
        """Apply the node list that was saved before the restart. Raises `CannotStart`."""
        if self._disk.directory is not None:
            await self._parts.hosting.remember(self._disk.directory)
            self._check_not_removed()

    async def run(self, *, begin: Callable[[], None], ready: Callable[[], None]) -> NoReturn:
        """Call `begin` when the replicas may start, and then `ready`. Raise `CannotStart` or `Excluded` to stop."""
        tasks = [
            asyncio.create_task(self._enter(begin, ready), name="entering the cluster"),
            asyncio.create_task(self._keep_standing(), name="standing"),
            asyncio.create_task(self._stop_if_outdated(), name="outdated directory"),
        ]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
        raise AssertionError("the watching tasks end only with an error")

    async def _enter(self, begin: Callable[[], None], ready: Callable[[], None]) -> None:
        if self._parts.waiting:
            await self._admitted()
            self._transport.start()
        else:
            self._transport.start()
            await self._introduced()
        await self._peers_connected()
        if self._introductions.outdated.is_set():
            raise CannotStart(str(self._introductions.refused()))
        begin()
        await self._accepted()
        ready()

    async def _introduced(self) -> None:
        def waiting(missing: list[NodeId]) -> None:
            names = ", ".join(f"node {node} ({self._parts.groups.addresses.get(node)})" for node in missing)
            log.info("new data directory: all members must be up for the first start; waiting for %s", names)

        try:
            await self._introductions.introduced(waiting)
        except FolderReplaced as error:
            if met_existing_cluster(self._config, str(error)):
                raise CannotStart(str(error)) from None
            # The other nodes have recorded a different data directory for this node. The node may join with its new
            # directory, but it must start without replicas. Mark it as a joining node on disk before it can be
            # admitted.
            log.error("%s", error)
            await asyncio.to_thread(self._disk.identity.join)
            await self._admitted()
        except IntroductionRefused as error:
            raise CannotStart(str(error)) from None

    async def _admitted(self) -> None:
        """Wait until the metadata group admits this node.

        A node needs admission if its data directory was not part of the cluster when the cluster was created.
        """
        config, admitted = self._config, self._parts.hosting.admitted
        what = f"replace {config.node}" if config.node in config.members else "add"
        others = ",".join(address for node, address in sorted(config.members.items()) if node != config.node)
        remedy = f"run: paramserver node {what} {config.node}={config.address} --servers {others}"
        if config.heal_after and (config.join_cluster or not config.join):
            delay_s = min(REBUILD_AFTER_S, config.heal_after)
            remedy = f"healing rebuilds this node after {delay_s:g} s, or paramserver status reports why it waits"
            if config.join_cluster:
                remedy = f"a new address is admitted at once; at a former server's address, {remedy}"
        while not admitted.is_set():
            log.warning("waiting to be admitted to the cluster; %s", remedy)
            try:
                async with asyncio.timeout(REMIND_S):
                    await admitted.wait()
            except TimeoutError:
                await self._check_number()
        log.info("admitted to the cluster")

    async def _check_number(self) -> None:
        """A server that succeeds a node at its address loses that number if the node expires, or returns elsewhere."""
        if self._config.join_cluster and (assignment := await self._application.submit()) is not None:
            if assignment.node != self._config.node:
                raise Excluded(f"the number {self._config.node} is no longer assigned to this server", Founding())

    def _peers(self) -> set[NodeId]:
        return self._parts.groups.addresses.keys() - {self._config.node}

    async def _peers_connected(self) -> None:
        """Wait briefly for connections to the peers.

        Without this wait, the node could start its first election before it can reach any peer. That election would
        fail, and the next attempt would be delayed. The group's preferred leader could then lose to another node.
        """
        for _ in range(round(CONNECT_S / CONNECT_CHECK_S)):
            if self._peers() <= self._transport.connected:
                return
            await asyncio.sleep(CONNECT_CHECK_S)

    async def _accepted(self) -> None:
        """Wait until a peer accepts this node, or none rejects it. The transport logs each rejection."""
        introductions = self._introductions
        while True:
            await self._standing.settle_disputes()
            self._check_not_removed()
            is_alone = self._peers() <= introductions.attempted and not introductions.refusals
            if introductions.confirmed or is_alone or self._parts.catalogue_leader.leads:
                return
            await asyncio.sleep(ACCEPTANCE_CHECK_S)

    async def _keep_standing(self) -> None:
        while True:
            await asyncio.sleep(STANDING_CHECK_S)
            await self._standing.settle_disputes()
            if self._config.join_cluster and self._disk.identity.activated and not self._transport.connected:
                await self._standing.consult(await self._application.addresses())  # All known peers may be gone.
            self._check_not_expired()

    async def _stop_if_outdated(self) -> None:
        """A member that was unreachable at the start may report later that the directory is outdated."""
        await self._introductions.outdated.wait()
        raise CannotStart(str(self._introductions.refused()))

    def _check_not_expired(self) -> None:
        """An operator's removal is final, but a node that healing has removed joins again."""
        config = self._config
        if self._parts.hosting.removed and config.join_cluster and self._parts.groups.nodes[config.node].expires:
            raise Excluded(
                f"node {config.node} was removed after a long silence, so this server joins again", Founding()
            )

    def _check_not_removed(self) -> None:
        self._check_not_expired()
        if self._parts.hosting.removed:
            config, uuid = self._config, self._disk.identity.uuid.hex()
            add = (
                f"--join {config.address}, then run: paramserver node add {config.node}={config.address} --servers ..."
            )
            raise CannotStart(
                f"node {config.node} was removed from the cluster, and its data directory {uuid} is permanently "
                f"excluded; to bring the node back, start it with an empty directory and "
                f"{'the same flags' if config.join_cluster else add}"
            )
