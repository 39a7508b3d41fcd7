"""A server of the simulated cluster: the product's parts (`server/assembly.py`) on a simulated disk, network and clock.

Owns one life of one node. Invariant: what a call or a group's listener sets in motion runs on this life's event loop.
Must not know: workers, faults.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from google.protobuf.message import Message

from paramserver.consensus.core.interface import Configuration, GroupId, NodeId, ReplicaId
from paramserver.consensus.runtime.interface import Applied, GroupListener, StateMachine
from paramserver.consensus.simulation.loop import VirtualLoop, virtual_loop
from paramserver.consensus.simulation.node import CLUSTER, SimulatedNode
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.lab.simulation.calls import Caller, Service, address_of, node_of
from paramserver.net.identity import ClusterIdentity, Metadata, checker
from paramserver.server.assembly import Assembly
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.state import ModelRecord, NodeRecord
from paramserver.server.observe.counters import Counters
from paramserver.server.rpc.admin import ServerInfo
from paramserver.server.rpc.calls import MethodHandlers
from paramserver.server.rpc.groups import Hosted
from paramserver.server.rpc.unary_client import Answer, UnaryClient
from paramserver.server.security.clock import ClusterClock
from paramserver.server.shard.leader import ShardLeader
from paramserver.v1 import paramserver_pb2 as pb

if TYPE_CHECKING:
    from paramserver.lab.simulation.system import SystemLoad


class Watched(CatalogueMachine):
    """Group 0's state machine. It reports each model after a command, on every replica."""

    def __init__(self, data_groups: tuple[GroupId, ...], system: SystemLoad) -> None:
        super().__init__(data_groups)
        self._system = system

    def _put(self, model: ModelRecord) -> None:
        super()._put(model)
        self._system.decided(model)


class InLoop:
    """A group's listener whose owner makes tasks: it hears of everything on the node's loop."""

    def __init__(self, loop: VirtualLoop, owner: GroupListener) -> None:
        self._loop = loop
        self._owner = owner

    def leading(self, term: int) -> None:
        with self._loop.running():
            self._owner.leading(term)

    def deposed(self, term: int) -> None:
        with self._loop.running():
            self._owner.deposed(term)

    def leader_changed(self, leader: ReplicaId, term: int) -> None:
        with self._loop.running():
            self._owner.leader_changed(leader, term)

    def applied(self, batch: Sequence[Applied]) -> None:
        with self._loop.running():
            self._owner.applied(batch)

    def restored(self, index: int) -> None:
        with self._loop.running():
            self._owner.restored(index)

    def handing_over(self, to: ReplicaId) -> None:
        with self._loop.running():
            self._owner.handing_over(to)

    def drained(self) -> bool:
        with self._loop.running():
            return self._owner.drained()

    def note(self) -> bytes:
        with self._loop.running():
            return self._owner.note()

    def noted(self, replica: ReplicaId, note: bytes) -> None:
        with self._loop.running():
            self._owner.noted(replica, note)


class SimulatedUnaryClient(UnaryClient):
    """Unary calls to other nodes over simulated calls."""

    def __init__(self, caller: Caller, named: Callable[[], Metadata]) -> None:
        super().__init__(named=named)
        self._caller = caller

    async def call(
        self,
        address: str,
        method: str,
        request: Message,
        answer: type[Answer],
        timeout_s: float,
        *,
        patient: bool = False,
        any_cluster: bool = False,
    ) -> Answer:
        name, metadata = method.removeprefix("/paramserver.v1."), () if any_cluster else self._named()
        return answer.FromString(
            await self._caller.unary(node_of(address), name, request.SerializeToString(), timeout_s, metadata)
        )


class _Everybody:
    """`hosting.Peers`: in the simulated network all know each other."""

    async def admit(self, node: NodeId, address: str, uuid: bytes) -> None:
        return None

    async def dismiss(self, node: NodeId) -> None:
        return None


class _Folder:
    """`hosting.Folder`. What the disk holds is found by the simulated process itself."""

    joined = True
    activated = True

    def __init__(self, uuid: bytes) -> None:
        self.uuid = uuid

    def activate(self) -> None:
        return None


class _Runtime:
    """`NodeRuntime`, as far as servers use it: the simulated process keeps account of its replicas."""

    creations: Mapping[GroupId, Any] = {}

    def __init__(self, server: SimulatedServer, host: SimulatedNode) -> None:
        self._server = server
        self._host = host

    @property
    def groups(self) -> Mapping[GroupId, Any]:
        return self._host.handles

    def create_replica(
        self,
        *,
        group: GroupId,
        replica: ReplicaId,
        configuration: Configuration,
        machine: StateMachine,
        listener: GroupListener,
        done: Callable[[Any], None],
        **_: Any,
    ) -> None:
        self._server.made = machine, self._server.in_loop(group, listener)
        self._host.create_replica(group, replica, configuration, done)
        self._server.made = None

    def delete_replica(self, group: GroupId, replica: ReplicaId, done: Callable[[Any], None]) -> None:
        self._host.delete_replica(group, replica, done)

    def avoid(self, nodes: Iterable[NodeId]) -> None:
        """Who leads is left to elections and operators here."""


async def _at_once(work: Callable[[], None]) -> None:
    work()


class SimulatedServer:
    def __init__(self, system: SystemLoad, node: NodeId, layout: Mapping[GroupId, Configuration]) -> None:
        self._system = system
        self._node = node
        self._host = system.cluster.nodes[node]
        self.life = self._host.life
        self.made: tuple[StateMachine, GroupListener] | None = None
        """Of the replica that an order is making."""
        host, scheduler = self._host, system.cluster.scheduler

        def later(delay_us: int, action: Callable[[], None]) -> None:
            # A call of this life may be answered in the next one of its process: nothing of it goes on there.
            if host.life == self.life:
                host.later(delay_us, "", action)

        self.loop = virtual_loop(later, lambda: scheduler.now_us)
        addresses = {peer: address_of(peer) for peer in system.cluster.nodes}
        identity = ClusterIdentity(CLUSTER, frozenset(map(uuid_of, addresses)))
        caller = Caller(
            system.cluster,
            f"n{node}",
            stream(system.cluster.seed, f"calls of node {node}.{self.life}"),
            later=later,
            service=system.service,
            keep=system.line,
        )
        runtime: Any = _Runtime(self, host)
        self.catalogue = Watched(tuple(group for group in layout if group != CATALOGUE_GROUP), system)
        counters = Counters()
        self._parts = Assembly(
            identity=ServerInfo(
                node=node,
                address=address_of(node),
                cluster=CLUSTER,
                node_uuid=uuid_of(node),
                incarnation=self.life,
                version="simulated",
                durability="fsync",
                zone=system.zone_of(node),
            ),
            addresses=addresses,
            layout=layout,
            catalogue=self.catalogue,
            runtime=runtime,
            threads=host.threads,
            peers=_Everybody(),
            folder=_Folder(uuid_of(node)),
            unary=SimulatedUnaryClient(caller, identity.metadata),
            members=lambda: {peer: NodeRecord(peer, address, uuid_of(peer)) for peer, address in addresses.items()},
            now_ms=lambda: scheduler.now_us // MS,
            lease_ms=system.lease_ms,
            leader_options=system.leader_options,
            counters=counters,
            save=self._save,
            on_alarm=system.alarm,
            on_leading=lambda group, term: system.leading(node, group, term),
            blocking=_at_once,
            wall=ClusterClock(local=lambda: scheduler.now_us / 1e6),
        )
        self.shards = self._parts.shards
        calls = MethodHandlers(counters, check=checker(lambda: identity, address_of(node)))
        self.service = Service(self.loop, self._parts.handlers(calls, calls))

    def begin(self) -> None:
        """All replicas that the disk holds were added."""
        with self.loop.running():
            self._parts.hosting.begin()
            directory = self._system.directories.get(self._node)
            if directory is not None:
                self.loop.create_task(self._parts.hosting.remember(directory), name="remember")

    def machine(self, group: GroupId) -> tuple[StateMachine, GroupListener]:
        """For the runtime: of a replica that an order makes, or that the disk holds."""
        if self.made is not None:
            return self.made
        replica = self._system.cluster.roster.hosted(self._node, group)
        machine, listener = self._parts.new_replica(group, replica)
        handle: Any = _Handle(self._host.handles, group)
        self._parts.groups.hosted[group] = Hosted(group, replica, handle, machine)
        return machine, self.in_loop(group, listener)

    def in_loop(self, group: GroupId, listener: GroupListener) -> InLoop:
        """The listener of a new replica, whose state is compared from now on."""
        if group in self.shards:
            self._compare_states(group, self.shards[group])
        return InLoop(self.loop, listener)

    def _compare_states(self, group: GroupId, leader: ShardLeader) -> None:
        """For as long as this replica is here."""
        if self.shards.get(group) is not leader:
            return
        with self.loop.running():
            leader.tick(self._system.cluster.scheduler.now_us // MS)
        self._host.later(self._system.compare_ms * MS, "", lambda: self._compare_states(group, leader))

    def _save(self, told: pb.Directory) -> None:
        self._system.directories[self._node] = told


def uuid_of(node: NodeId) -> bytes:
    return bytes(15) + bytes((node,))


class _Handle:
    """A group's handle, which is only there once the group was added."""

    def __init__(self, handles: Mapping[GroupId, Any], group: GroupId) -> None:
        self._handles = handles
        self._group = group

    def __getattr__(self, name: str) -> Any:
        return getattr(self._handles[self._group], name)
