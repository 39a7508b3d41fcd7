"""An in-memory mock cluster for tests of replica placement.

The metadata group commits immediately. A test can make any operation fail before or after it takes effect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.configuration import members_of, next_replica_of
from paramserver.consensus.core.interface import Configuration, Entry, EntryKind, Home, ReplicaId
from paramserver.server.catalogue import commands
from paramserver.server.catalogue.bootstrap import layout
from paramserver.server.catalogue.commands import Command, CommandEnvelope, OpenSession, RegisterNode
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.placement.observations import ObservedGroup, Survey, UnregisteredNode
from paramserver.server.catalogue.placement.records import FIRST_REPLICA, Placement, Reshape
from paramserver.server.catalogue.placement.replica_moves import Mover
from paramserver.server.catalogue.sessions import CommandResult
from paramserver.server.catalogue.state import NodeRecord, NodeState

SECRET = b"s" * 32


def uuid(node: int, life: int = 0) -> bytes:
    return bytes([life, node]) * 8


@dataclass
class FakeGroup:
    """A group's membership and replication progress, according to its own log."""

    configuration: Configuration
    index: int = 1
    leader: ReplicaId = 0
    last_index: int = 100
    match: dict[ReplicaId, int] = field(default_factory=dict)
    log: list[Configuration] = field(default_factory=list)


class FakeCluster:
    """Mock nodes and groups.

    `folders` maps each node to the UUID of its current data directory. `replicas` maps that UUID to the (group,
    replica) pairs stored there.
    """

    def __init__(self, nodes: int = 3, groups: int = 0) -> None:
        members = {node: f"h:{node}" for node in range(1, nodes + 1)}
        self.folders = {node: uuid(node) for node in members}
        self.addresses = dict(members)
        self.groups = {
            group: FakeGroup(configuration, leader=configuration.voters[0])
            for group, configuration in layout(members, groups).items()
        }
        self.replicas: dict[bytes, set[tuple[int, int]]] = {uuid(node): set() for node in members}
        for group, state in self.groups.items():
            for voter in state.configuration.voters:
                self.replicas[uuid(voter)].add((group, voter))
                state.match[voter] = state.last_index
        self.tombstones: set[tuple[bytes, int, int]] = set()
        self.down: set[int] = set()
        self.zones: dict[int, str] = {}
        self.memory: dict[int, int] = {}
        self.volumes: dict[int, int] = {}
        self.full: set[int] = set()
        self.unfit: set[int] = set()
        self.directory_versions: dict[bytes, int] = {}
        self.calls = 0
        self.before: Callable[[str], None] = lambda what: None
        """Called before and after each effect; may raise."""
        self.slow: set[int] = set()
        """Nodes whose new replicas don't catch up."""
        self.machine = CatalogueMachine(tuple(group for group in self.groups if group))
        self._index = 0
        for node, address in members.items():
            self.apply(CommandEnvelope(RegisterNode(NodeRecord(node, address, uuid(node)))))
        self.session = self.apply(CommandEnvelope(OpenSession(b"c" * 16, SECRET, "admin"))).value
        self.sequence = 0

    # --- metadata group

    def apply(self, envelope: CommandEnvelope) -> CommandResult:
        self._index += 1
        payload = commands.encode(envelope)
        return self.machine.apply(Entry(1, self._index, EntryKind.NORMAL, payload, crc32c(payload)))

    def reshape(self, request: Reshape) -> CommandResult:
        self.sequence += 1
        return self.apply(CommandEnvelope(request, self.session, self.sequence, SECRET))

    async def commit(self, command: Command) -> CommandResult:
        self._event(f"commit {type(command).__name__}")
        result = self.apply(CommandEnvelope(command))
        self._event(f"committed {type(command).__name__}")
        if not result.ok:
            raise Refusal(Reason(result.reason), result.message)
        return result

    @property
    def placement(self) -> Placement:
        return self.machine.placement

    # --- operations that the mover calls

    async def survey(self, nodes: Iterable[NodeRecord], groups: Iterable[int]) -> Survey:
        known = list(nodes)
        up = frozenset(node.node for node in known if node.node not in self.down and self._is_current(node))
        seen = {group: self.observed(group) for group in groups if self._voters_up(group)}
        return Survey(
            up,
            seen,
            tuple(group for group in groups if group not in seen),
            memory={node: self.memory.get(node, 0) for node in up},
            zones={node: self.zones.get(node, "") for node in up},
            replicas={(group, node): replica for node in up for group, replica in self.replicas[self.folders[node]]},
            volumes=self.volumes,
            full=up & self.full,
            unfit=up & (self.full | self.unfit),
            successors={node.node: self._unregistered(node.node) for node in known if self._is_succeeded(node)},
        )

    async def observe_group(self, group: int) -> ObservedGroup:
        await asyncio.sleep(0)
        self._event(f"observe {group}")
        state = self.groups[group]
        alive = self._voters_up(group)
        if len(alive) * 2 <= len(state.configuration.voters):
            raise Refusal(Reason.NOT_READY, f"group {group} has no leader")
        if state.leader not in alive:
            state.leader = alive[0]
        return self.observed(group)

    def observed(self, group: int) -> ObservedGroup:
        state = self.groups[group]
        return ObservedGroup(
            group=group,
            configuration=state.configuration,
            index=state.index,
            leader=state.leader,
            term=1,
            serving=True,
            commit_index=state.index,
            last_index=state.last_index,
            match=dict(state.match),
        )

    async def identify(self, address: str) -> UnregisteredNode:
        for node, at in self.addresses.items():
            if at == address and node not in self.down:
                return self._unregistered(node)
        raise Refusal(Reason.NOT_READY, f"nobody answers at {address}")

    async def tell(self, node: NodeRecord, placement: Placement) -> None:
        await self._reach(node.node, node.node_uuid, "tell")
        self.directory_versions[node.node_uuid] = placement.directory

    async def create(self, home: Home, group: int, replica: int, configuration: Configuration) -> None:
        await self._reach(home.node, home.uuid, "create")
        if (home.uuid, group, replica) in self.tombstones:
            raise Refusal(Reason.CONFLICT, "that replica was deleted here")
        assert replica not in members_of(configuration)
        if any(held == group and other != replica for held, other in self.replicas.get(home.uuid, ())):
            raise Refusal(Reason.NOT_READY, "another replica of the group must be deleted first")
        self.replicas.setdefault(home.uuid, set()).add((group, replica))
        self._event("created")

    async def delete(self, home: Home, group: int, replica: int) -> None:
        await self._reach(home.node, home.uuid, "delete")
        state = self.groups[group]
        assert replica not in members_of(state.configuration), "a member is never deleted"
        self.replicas[home.uuid].discard((group, replica))
        self.tombstones.add((home.uuid, group, replica))
        self._event("deleted")

    async def change(
        self,
        observed: ObservedGroup,
        *,
        voters: tuple[int, ...],
        learners: tuple[int, ...],
        new: Home | None = None,
    ) -> None:
        await asyncio.sleep(0)
        self._event("change")
        state = self.groups[observed.group]
        if state.index != observed.index:
            raise Refusal(Reason.STALE_EPOCH, "another configuration is in force")
        known = members_of(state.configuration)
        added = {*voters, *learners} - known
        if any(member < next_replica_of(state.configuration) for member in added):
            raise Refusal(Reason.CONFLICT, f"{added} were members before")
        for voter in set(voters) - set(state.configuration.voters):
            if state.match.get(voter, 0) < state.last_index:
                raise Refusal(Reason.NOT_READY, f"replica {voter} has not caught up")
        homes = tuple(home for home in state.configuration.homes if home.replica in {*voters, *learners})
        if new is not None and added:
            homes = (*homes, new)
            if new.node not in self.slow:
                state.match[new.replica] = state.last_index
        following = max(next_replica_of(state.configuration), *(member + 1 for member in (*voters, *learners)))
        state.configuration = Configuration(voters, learners, (), homes, following)
        state.index += 2
        state.log.append(state.configuration)
        if state.leader not in voters:
            state.leader = voters[0]
        self._event("changed")

    async def transfer(self, observed: ObservedGroup, to: ReplicaId) -> None:
        await asyncio.sleep(0)
        self._event("transfer")
        self.groups[observed.group].leader = to

    # --- internals

    def _event(self, what: str) -> None:
        self.calls += 1
        self.before(what)

    async def _reach(self, node: int, directory_uuid: bytes, what: str) -> None:
        await asyncio.sleep(0)
        self._event(what)
        if node in self.down or self.folders.get(node) != directory_uuid:
            raise Refusal(Reason.NOT_READY, f"node {node} does not answer")

    def _is_current(self, node: NodeRecord) -> bool:
        return node.state is not NodeState.REMOVED and self.folders.get(node.node) == node.node_uuid

    def _is_succeeded(self, node: NodeRecord) -> bool:
        is_running = node.node in self.folders and node.node not in self.down
        return is_running and node.state is not NodeState.REMOVED and not self._is_current(node)

    def _unregistered(self, node: int) -> UnregisteredNode:
        volume = self.volumes.get(node, 0)
        return UnregisteredNode(node, self.folders[node], b"c", self.addresses[node], True, volume=volume)

    def _voters_up(self, group: int) -> list[int]:
        state = self.groups[group]
        at = {home.replica: (home.node, home.uuid) for home in state.configuration.homes}
        alive = []
        for voter in state.configuration.voters:
            node, directory_uuid = at[voter] if voter in at else (voter, uuid(voter))
            if node not in self.down and self.folders.get(node) == directory_uuid:
                alive.append(voter)
        return alive

    # --- helpers for tests

    def start(self, node: int, life: int = 0) -> NodeRecord:
        """Start a server with an empty data directory, which waits to be admitted."""
        self.folders[node] = uuid(node, life)
        self.addresses[node] = f"h:{node}"
        self.down.discard(node)
        self.replicas.setdefault(uuid(node, life), set())
        return NodeRecord(node, f"h:{node}", uuid(node, life))

    def mover(self, **options) -> Mover:
        return Mover(lambda: self.placement, lambda: self.machine.groups, self, self.commit, **options)

    def nodes_of(self, group: int) -> set[int]:
        return set(self.observed(group).voter_nodes())

    def check(self) -> None:
        """Assert that every member exists where its group's log places it, with at most one member per node."""
        for group, state in self.groups.items():
            observed = self.observed(group)
            assert len(set(observed.nodes)) == len(observed.members), "two replicas of a group on one node"
            for member in members_of(state.configuration):
                directory_uuid = observed.uuid_of(member) or uuid(observed.node_of(member))
                assert (group, member) in self.replicas[directory_uuid]
            if member_ids := [member for member in members_of(state.configuration) if member >= FIRST_REPLICA]:
                assert all(member < next_replica_of(state.configuration) for member in member_ids)

    def quiet(self) -> bool:
        """Return whether all moves and cleanups have finished."""
        return not self.placement.moves and not self.placement.leftovers
