"""Carries out orders from the metadata group (group 0): creates and deletes replicas, and connects to other nodes.

At startup, every node starts the replicas that earlier orders created. A founding node (an original member of the
cluster) also starts its replicas from the cluster's initial layout, unless they have been deleted. A node that joined
later never hosts replicas of the initial layout.

Group 0 also sends the *directory*, a versioned list of nodes, groups and access tokens. (It is unrelated to the node's
data directory on disk.) The node saves each list before applying it, unless the disk is full. A list that is older than
the current one is ignored.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, Protocol, TypeAlias

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.interface import Configuration, GroupId, NodeId, ReplicaId
from paramserver.consensus.runtime import NodeRuntime
from paramserver.consensus.runtime.interface import CreateOutcome, DeleteOutcome, GroupListener, Refused, StateMachine
from paramserver.consensus.storage.errors import StorageFailed, StorageFull
from paramserver.server.calls.futures import result_of
from paramserver.server.catalogue import protos
from paramserver.server.catalogue.placement.facts import ClusterFacts
from paramserver.server.catalogue.placement.records import GroupMembers
from paramserver.server.catalogue.state import AccessToken, NodeRecord, NodeState
from paramserver.server.peers.groups import Groups, Hosted
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.messages import read

log = logging.getLogger("paramserver")

NewReplica: TypeAlias = Callable[[GroupId, ReplicaId], tuple[StateMachine, GroupListener]]
"""Creates an empty state machine and a listener for a replica."""
REPLICA_TIMEOUT_MS = 10_000
"""How long an order waits for a replica to be created or deleted durably."""


class Peers(Protocol):
    """The methods of the transport that add and remove nodes."""

    async def admit(self, node: NodeId, address: str, uuid: bytes) -> None:
        """Durably accept this node, but only with the data directory `uuid`."""

    async def dismiss(self, node: NodeId) -> None: ...


class HostedDirectory(Protocol):
    """The part of `paramserver.consensus.storage.identity.NodeIdentity` that this module uses."""

    @property
    def uuid(self) -> bytes: ...

    @property
    def joined(self) -> bool: ...

    @property
    def activated(self) -> bool: ...

    @property
    def founding(self) -> bytes: ...

    @property
    def founded_ms(self) -> int: ...

    def activate(self, admitted_at: int) -> None: ...

    def record_founding(self, founding: bytes, founded_ms: int) -> None: ...


class Hosting:
    """Manages the replicas of one node."""

    def __init__(
        self,
        *,
        groups: Groups,
        runtime: NodeRuntime,
        peers: Peers,
        folder: HostedDirectory,
        new_replica: NewReplica,
        save: Callable[[pb.Directory], None],
        replica_gone: Callable[[GroupId], None],
        changed: Callable[[int], None],
        blocking: Callable[[Callable[[], None]], Awaitable[None]] = asyncio.to_thread,
        on_addresses_recorded: Callable[[], None] = lambda: None,
        tokens: Callable[[tuple[AccessToken, ...]], None] = lambda _: None,
    ) -> None:
        """Create the manager. No replica runs until `begin` is called.

        Args:
            save: Stores a directory durably.
            replica_gone: Called with the group when its replica was deleted or could not be created.
            changed: Called with the directory's version after a directory has taken effect.
            blocking: Runs disk I/O outside the event loop. `save` and `on_addresses_recorded` run through it.
            on_addresses_recorded: Called once group 0 has recorded the current address of every node.
            tokens: Called with all access tokens, each time that group 0 sends them.
        """
        self._blocking = blocking
        self._on_addresses_recorded = on_addresses_recorded
        self._tokens = tokens
        self._groups = groups
        self._runtime = runtime
        self._peers = peers
        self._folder = folder
        self._new_replica = new_replica
        self._save = save
        self._replica_gone = replica_gone
        self._changed = changed
        self._turn = asyncio.Lock()
        self._admitting: set[asyncio.Task[None]] = set()
        self.admitted = asyncio.Event()
        """Set once group 0 has admitted this node to the cluster, now or before a restart."""
        self._begun = False
        self.current: pb.Directory | None = None
        """The directory in force. Its facts can change while its version stays the same."""
        self._under_way: dict[GroupId, tuple[int, asyncio.Task[None]]] = {}
        """The one operation in progress per group, as (replica id, task). A negative id means a deletion."""
        self.removed = False
        """True once group 0 has removed this node's data directory from the cluster."""
        if folder.activated:
            self.admitted.set()

    # --- the start

    async def remember(self, directory: pb.Directory) -> None:
        """Apply the directory that was saved before the restart."""
        nodes, members, tokens = _parts(directory)
        self._tokens(tokens)
        nodes = await self._told(directory, nodes, members)
        self._avoid(nodes)
        me = self._groups.nodes.get(self._groups.node)
        if me is not None and me.node_uuid == self._folder.uuid:
            self._note_removal(me)
        await self._reach(nodes)

    def begin(self) -> None:
        """Start this node's replicas, and begin to accept orders."""
        self._begun = True
        for group, creation in self._runtime.creations.items():
            self._add(group, creation.replica, creation.configuration)
        if self._folder.joined:
            return
        node = self._groups.node
        for group, configuration in self._groups.layout.items():
            here = node in configuration.voters and group not in self._groups.hosted
            if here and not self._runtime.deleted(group, node):
                self._add(group, node, configuration)

    def _add(self, group: GroupId, replica: ReplicaId, configuration: Configuration) -> None:
        machine, listener = self._new_replica(group, replica)
        handle = self._runtime.add_group(
            group=group,
            replica=replica,
            configuration=configuration,
            nodes={},
            machine=machine,
            listener=listener,
            on_configuration=self._follow,
        )
        self._groups.hosted[group] = Hosted(group, replica, handle, machine)
        if handle.problem:
            log.error(
                "group %d is not running on this node: %s", group, handle.problem.removeprefix(f"group {group}: ")
            )

    # --- orders

    async def adopt(self, directory: pb.Directory) -> None:
        """Save and apply a directory from group 0, unless it is older than the current one. Raises `Refusal`."""
        try:
            nodes, members, tokens = _parts(directory)
        except ValueError as error:
            raise invalid("directory", "nodes and members of this format", error) from None
        async with self._turn:
            if directory.version < self._groups.directory:
                return
            me = next((node for node in nodes if node.node == self._groups.node), None)
            if me is None or me.node_uuid != self._folder.uuid:
                raise Refusal(
                    Reason.CONFLICT,
                    f"the cluster's node list does not contain node {self._groups.node} with this data directory",
                )
            self._tokens(tokens)
            if directory != self.current:
                await self._keep(directory)
            nodes = await self._told(directory, nodes, members)
            self._avoid(nodes)
            try:
                await self._reach(nodes)
            except (
                StorageFailed
            ) as error:  # The change of that peer has taken effect, so a repeated order gets further.
                raise Refusal(Reason.NOT_READY, f"cannot store a peer's identity: {error}") from None
            self._note_removal(me)
            if not self._folder.activated and not self.removed:
                await self._blocking(lambda: self._folder.activate(directory.version))
            if not self.removed:
                self.admitted.set()
            self._changed(directory.version)

    async def _told(
        self, directory: pb.Directory, nodes: Iterable[NodeRecord], members: dict[GroupId, GroupMembers]
    ) -> tuple[NodeRecord, ...]:
        """Pass the directory to `Groups`, and return the nodes with their current addresses."""
        moved = bool(self._groups.moved)
        self._groups.adopt_directory(directory.version, nodes, members)
        self.current, self._groups.facts = directory, read(ClusterFacts, directory.facts)
        self._groups.replicas = directory.replicas
        founding = self._groups.facts.founding
        if founding.id and not self._folder.founding:
            try:
                await self._blocking(lambda: self._folder.record_founding(founding.id, founding.time_ms))
            except StorageFailed as error:  # The id takes effect anyway, and the next directory after a restart has it.
                log.warning("cannot store the cluster's id: %s", error)
        if moved and not self._groups.moved:
            await self._blocking(self._on_addresses_recorded)
        return tuple(self._groups.nodes.values())

    async def _keep(self, told: pb.Directory) -> None:
        """Save the directory, but continue if the disk is full.

        The directory must still take effect, because it may contain the change that moves work off this node. Not
        saving it is safe, because group 0 sends it again after a restart.
        """
        try:
            await self._blocking(lambda: self._save(told))
        except StorageFull as error:
            log.warning("cannot store the node list from group 0: %s", error)

    async def create(self, group: GroupId, replica: ReplicaId, configuration: Configuration) -> None:
        await self._once(group, replica, lambda: self._create(group, replica, configuration))

    async def delete(self, group: GroupId, replica: ReplicaId) -> None:
        await self._once(group, -replica, lambda: self._delete(group, replica))

    async def _once(self, group: GroupId, what: int, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run an order to completion, even if the caller stops waiting.

        A repeat of the order waits for the same task. A different order for the group is rejected until the task ends.
        """
        if not self._begun:
            raise Refusal(Reason.NOT_READY, f"node {self._groups.node} is starting", group=group, retry_after_ms=100)
        under_way = self._under_way.get(group)
        if under_way is None:
            task = asyncio.ensure_future(work())
            under_way = self._under_way[group] = (what, task)
            task.add_done_callback(lambda done: self._ended(group, done))
        elif under_way[0] != what:
            raise Refusal(
                Reason.NOT_READY, "another replica of the group is being created or deleted on this node", group=group
            )
        try:
            async with asyncio.timeout(REPLICA_TIMEOUT_MS / 1000):
                await asyncio.wait([under_way[1]])
                under_way[1].result()
        except TimeoutError:
            message = f"not finished within {REPLICA_TIMEOUT_MS} ms; it continues in the background"
            raise Refusal(Reason.NOT_READY, message, group=group) from None

    def _ended(self, group: GroupId, task: asyncio.Task[None]) -> None:
        del self._under_way[group]
        if not task.cancelled():
            # Mark the exception as retrieved. Any waiting caller has received it. If no caller was waiting, group 0
            # repeats the order.
            task.exception()

    async def _create(self, group: GroupId, replica: ReplicaId, configuration: Configuration) -> None:
        hosted = self._groups.hosted.get(group)
        if hosted is not None:
            if hosted.replica == replica:
                return
            raise Refusal(
                Reason.NOT_READY,
                f"replica {hosted.replica} of group {group} is still on this node and must be deleted first",
                group=group,
            )
        self._follow(configuration, False)
        machine, listener = self._new_replica(group, replica)
        outcome: CreateOutcome = await result_of(
            lambda done: self._runtime.create_replica(
                group=group,
                replica=replica,
                configuration=configuration,
                machine=machine,
                listener=listener,
                done=done,
                on_configuration=self._follow,
            )
        )
        if isinstance(outcome, Refused):
            self._replica_gone(group)
            raise Refusal(Reason.NOT_READY if outcome.busy else Reason.CONFLICT, outcome.reason, group=group)
        self._groups.hosted[group] = Hosted(group, replica, self._runtime.groups[group], machine)
        log.info("group %d: creating replica %d on this node, as ordered by group 0", group, replica)

    async def _delete(self, group: GroupId, replica: ReplicaId) -> None:
        hosted = self._groups.hosted.get(group)
        here = hosted is not None and hosted.replica == replica
        if here:
            del self._groups.hosted[group]
        outcome: DeleteOutcome = await result_of(lambda done: self._runtime.delete_replica(group, replica, done))
        if isinstance(outcome, Refused):
            raise Refusal(Reason.NOT_READY, outcome.reason or "not now", group=group)
        if here:
            self._replica_gone(group)
            log.info("group %d: deleting replica %d on this node, as ordered by group 0", group, replica)

    # --- nodes

    def _avoid(self, nodes: Iterable[NodeRecord]) -> None:
        """Tell the runtime which nodes must not lead, such as draining nodes."""
        self._runtime.avoid(node.node for node in nodes if node.state is not NodeState.ACTIVE)

    async def _reach(self, nodes: Iterable[NodeRecord]) -> None:
        for node in nodes:
            if node.node == self._groups.node:
                continue
            if node.state is NodeState.REMOVED:
                await self._peers.dismiss(node.node)
            else:
                await self._peers.admit(node.node, node.address, node.node_uuid)

    def _follow(self, configuration: Configuration, _committed: bool) -> None:
        """Connect to any node that a group's Raft configuration lists, but that group 0 has not announced to this node
        yet.
        """
        for home in configuration.homes:
            known = self._groups.nodes.get(home.node)
            if known is None and home.uuid and home.address and home.node != self._groups.node:
                self._groups.addresses.setdefault(home.node, home.address)
                task = asyncio.ensure_future(self._admit(home.node, home.address, home.uuid))
                self._admitting.add(task)
                task.add_done_callback(self._admitting.discard)

    async def _admit(self, node: NodeId, address: str, uuid: bytes) -> None:
        async with self._turn:
            if node not in self._groups.nodes:  # Group 0 may have announced the node meanwhile.
                await self._peers.admit(node, address, uuid)

    def _note_removal(self, me: NodeRecord) -> None:
        removed = me.state is NodeState.REMOVED
        if removed and not self.removed:
            remedy = "" if me.expires else ": stop it"
            log.error("this node was removed from the cluster and no longer participates%s", remedy)
        self.removed = removed


def _parts(
    directory: pb.Directory,
) -> tuple[tuple[NodeRecord, ...], dict[GroupId, GroupMembers], tuple[AccessToken, ...]]:
    nodes, tokens = tuple(map(protos.to_node, directory.nodes)), tuple(map(protos.to_token, directory.tokens))
    return nodes, dict(map(protos.to_members, directory.groups)), tokens
