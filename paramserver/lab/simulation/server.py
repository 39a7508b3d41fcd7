"""Runs the real server components (`server/assembly.py`) on a simulated disk, network and clock.

A `SimulatedServer` lasts for one run of a node's process, and a restart creates a new instance. All work started by an
RPC or a group listener runs on that instance's event loop.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from google.protobuf.message import Message

from paramserver.consensus.core.interface import Configuration, GroupId, NodeId, ReplicaId
from paramserver.consensus.runtime.interface import Applied, GroupListener, StateMachine
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.loop import VirtualLoop, virtual_loop
from paramserver.consensus.simulation.node import CLUSTER, DIRECTORY, SimulatedNode
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.lab.simulation.calls import Caller, Service, address_of, node_of
from paramserver.lab.simulation.interface import System
from paramserver.net.identity import ClusterIdentity, Metadata, checker
from paramserver.server import assembly
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.state import ModelRecord, NodeRecord
from paramserver.server.hosting import HostedDirectory
from paramserver.server.observe.counters import Counters
from paramserver.server.observe.fault_alarms import FaultAlarms
from paramserver.server.observe.resource_usage import ResourceUsage
from paramserver.server.rpc.admin import ServerInfo, StatusSources
from paramserver.server.rpc.calls import MethodHandlers
from paramserver.server.rpc.freshness import Confirmation
from paramserver.server.rpc.groups import Hosted
from paramserver.server.rpc.unary_client import Answer, UnaryClient
from paramserver.server.security.clock import ClusterClock
from paramserver.server.shard.leader.leader import ShardLeader
from paramserver.v1 import paramserver_pb2 as pb


class Watched(CatalogueMachine):
    """The metadata group's state machine, extended to report every changed model to the simulation."""

    def __init__(self, data_groups: tuple[GroupId, ...], system: System) -> None:
        super().__init__(data_groups)
        self._system = system

    def _put(self, model: ModelRecord) -> None:
        super()._put(model)
        self._system.decided(model)


class InLoop:
    """Wraps a group listener so that its callbacks run on the node's event loop and can create tasks."""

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
    """A client for unary calls to other nodes over the simulated network."""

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
        cluster: ClusterIdentity | None = None,
    ) -> Answer:
        name, metadata = method.removeprefix("/paramserver.v1."), () if any_cluster else self._named()
        return answer.FromString(
            await self._caller.unary(node_of(address), name, request.SerializeToString(), timeout_s, metadata)
        )

    async def exchange(
        self, address: str, method: str, request: Message, answer: type[Answer], timeout_s: float
    ) -> Answer:
        data = request.SerializeToString()
        return answer.FromString(await self._caller.unary(node_of(address), method, data, timeout_s, self._named()))


class _Everybody:
    """A mock of `hosting.Peers`. All simulated nodes can already reach each other."""

    async def admit(self, node: NodeId, address: str, uuid: bytes) -> None:
        return None

    async def dismiss(self, node: NodeId) -> None:
        return None


class _Folder:
    """A mock of `hosting.HostedDirectory`. The simulated node scans its own disk for replicas."""

    joined = True
    activated = True
    founding = b""
    founded_ms = 0

    def __init__(self, uuid: bytes) -> None:
        self.uuid = uuid

    def activate(self, admitted_at: int) -> None:
        return None

    def record_founding(self, founding: bytes, founded_ms: int) -> None:
        return None


class _Runtime:
    """The part of `NodeRuntime` that servers use. It delegates to the simulated node, which tracks its replicas."""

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
        """Do nothing. In the simulation, only elections and the operator choose leaders."""


async def _at_once(work: Callable[[], None]) -> None:
    work()


class SimulatedServer:
    def __init__(self, system: System, node: NodeId, layout: Mapping[GroupId, Configuration]) -> None:
        self._system = system
        self._node = node
        self._host = system.cluster.nodes[node]
        self.life = self._host.life
        self.made: tuple[StateMachine, GroupListener] | None = None
        """The state machine and listener of the replica that is being created."""
        host, scheduler = self._host, system.cluster.scheduler

        def later(delay_us: int, action: Callable[[], None]) -> None:
            # Drop a response that arrives after the process has restarted.
            if host.life == self.life:
                host.later(delay_us, "", action)

        self.loop = virtual_loop(later, lambda: scheduler.now_us)
        addresses = {peer: address_of(peer) for peer in system.cluster.nodes}
        identity = ClusterIdentity(CLUSTER, self._known_uuids())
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
        counters, directory = Counters(), self._data_directory()
        self._usage = ResourceUsage(
            host.runtime,
            peers=lambda: addresses.keys() - {node},
            connected=lambda: {peer for peer in addresses if system.cluster.network.connections.epoch(node, peer)},
            times=lambda: (scheduler.now_us / 1e6, host.cpu_running_ms / 1000),
        )
        self._fault_alarms = FaultAlarms(DIRECTORY, host.runtime.fitness.formed_here)
        self._parts = assembly.Assembly(
            identity=ServerInfo(
                node=node,
                address=address_of(node),
                cluster=CLUSTER,
                node_uuid=directory.uuid,
                incarnation=self.life,
                version="simulated",
                durability="fsync",
                zone=system.zone_of(node),
            ),
            catalogue=self.catalogue,
            execution=assembly.Execution(
                runtime=runtime,
                threads=host.threads,
                now_ms=lambda: scheduler.now_us // MS,
                wall=ClusterClock(local=lambda: scheduler.now_us / 1e6),
            ),
            storage=assembly.Storage(directory=directory, save=self._save, run_blocking=_at_once),
            network=assembly.Network(
                addresses=addresses,
                peers=_Everybody(),
                unary=SimulatedUnaryClient(caller, identity.metadata),
                members=lambda: {peer: NodeRecord(peer, address, uuid_of(peer)) for peer, address in addresses.items()},
            ),
            observers=assembly.Observers(
                counters=counters,
                on_alarm=system.alarm,
                on_leading=lambda group, term: system.leading(node, group, term),
                status=StatusSources(
                    alarms=self._fault_alarms.lines, disk_full=host.runtime.disk_full, pace=self._usage.now
                ),
            ),
            options=self._options(layout),
        )
        self.shards = self._parts.shards
        self._check_confirmations()
        calls = MethodHandlers(counters, check=checker(lambda: identity, address_of(node)))
        self.service = Service(self.loop, self._parts.handlers(calls, calls))

    def _check_confirmations(self) -> None:
        """Check that each confirmation covers what any replica had applied when the read arrived.

        A client could notice a violation (R9 shared-confirmations) only if its request overtook the confirmation.
        """
        confirm_all, hosts = self._parts.freshness.confirm_all, self._system.cluster.nodes

        def applied(group: GroupId) -> int:
            return max(
                one.handles[group].readable_index() or 0 if group in one.handles else 0 for one in hosts.values()
            )

        async def checked(groups: Collection[GroupId]) -> dict[GroupId, Confirmation]:
            least = {group: applied(group) for group in groups}
            found = await confirm_all(groups)
            for group, index in least.items():
                if found[group].index < index:
                    stale = f"node {self._node} confirmed index {found[group].index} of group {group} for a read"
                    self._host.later(0, "", partial(_violated, f"{stale} that arrived after index {index} was applied"))
            return found

        vars(self._parts.freshness).update(confirm_all=checked)

    def _data_directory(self) -> HostedDirectory:
        return _Folder(uuid_of(self._node))

    def _known_uuids(self) -> frozenset[bytes]:
        return frozenset(map(uuid_of, self._system.cluster.nodes))

    def _options(self, layout: Mapping[GroupId, Configuration]) -> assembly.Options:
        return assembly.Options(layout=layout, lease_ms=self._system.lease_ms, leader=self._system.leader_options)

    def begin(self) -> None:
        """Start managing this node's replicas. This is called after the node has added all replicas that it found on
        its disk.
        """
        with self.loop.running():
            self._parts.hosting.begin()
            directory = self._system.directories.get(self._node)
            if directory is not None:
                self.loop.create_task(self._parts.hosting.remember(directory), name="remember")

    def observe(self) -> list[str]:
        """Measure the volume, as a real server does periodically, and return the alarms that have begun."""
        self._usage.measure_volume()
        return self._fault_alarms.log_changes()

    def status(self) -> pb.NodeStatus:
        return self._parts.admin.status_now(pb.StatusRequest(brief=True))

    def machine(self, group: GroupId) -> tuple[StateMachine, GroupListener]:
        """Return the state machine and listener for a replica that is being created or recovered from disk."""
        if self.made is not None:
            return self.made
        replica = self._system.cluster.roster.hosted(self._node, group)
        machine, listener = self._parts.new_replica(group, replica)
        handle: Any = _Handle(self._host.handles, group)
        self._parts.groups.hosted[group] = Hosted(group, replica, handle, machine)
        return machine, self.in_loop(group, listener)

    def in_loop(self, group: GroupId, listener: GroupListener) -> InLoop:
        """Wrap a new replica's listener, and start comparing the replica's state with its peers."""
        if group in self.shards:
            self._compare_states(group, self.shards[group])
        return InLoop(self.loop, listener)

    def _compare_states(self, group: GroupId, leader: ShardLeader) -> None:
        """Periodically call `tick`, which compares the replica's state with its peers. Stop when the replica leaves
        this node.
        """
        if self.shards.get(group) is not leader:
            return
        with self.loop.running():
            leader.tick(self._system.cluster.scheduler.now_us // MS)
        self._host.later(self._system.compare_ms * MS, "", lambda: self._compare_states(group, leader))

    def _save(self, told: pb.Directory) -> None:
        self._system.directories[self._node] = told


def _violated(message: str) -> None:
    """Fail the run from outside an RPC, whose handler would turn the exception into an error for the client."""
    raise Violated(message)


def uuid_of(node: NodeId) -> bytes:
    return bytes(15) + bytes((node,))


class _Handle:
    """A proxy for a group's handle, which does not exist until the group has been added."""

    def __init__(self, handles: Mapping[GroupId, Any], group: GroupId) -> None:
        self._handles = handles
        self._group = group

    def __getattr__(self, name: str) -> Any:
        return getattr(self._handles[self._group], name)
