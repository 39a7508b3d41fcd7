"""Connects a server's state machines, leaders and services, for both real servers and the simulator.

Everything that differs between the two, such as threads, files and sockets, is passed to the constructor. The simulator
therefore tests the same wiring that users run.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Iterable, Mapping, Sequence
from pathlib import Path

import grpc

from paramserver.consensus.core.interface import Configuration, GroupId, NodeId, ReplicaId
from paramserver.consensus.runtime import NodeRuntime
from paramserver.consensus.runtime.interface import GroupListener, Outcome, StateMachine, WorkerThreads
from paramserver.consensus.runtime.mailbox import PostLetter
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.catalogue.leader import CatalogueLeader
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.placement.moved import Told
from paramserver.server.catalogue.state import AccessToken, NodeRecord
from paramserver.server.hosting import HostedDirectory, Hosting, Peers
from paramserver.server.observe.counters import Counters
from paramserver.server.observe.load import Load
from paramserver.server.rpc.admin import AdminService, ServerInfo
from paramserver.server.rpc.admission import OverloadPolicy, Quota
from paramserver.server.rpc.backup import BackupService
from paramserver.server.rpc.calls import MethodHandlers
from paramserver.server.rpc.catalogue import CatalogueService
from paramserver.server.rpc.data import DataService
from paramserver.server.rpc.execute import Executor, InternalService
from paramserver.server.rpc.freshness import Freshness
from paramserver.server.rpc.groups import Groups, propose
from paramserver.server.rpc.lanes import LaneListener
from paramserver.server.rpc.limits import Limits
from paramserver.server.rpc.locks import LocksService
from paramserver.server.rpc.node_client import WAITING, GrpcNodeClient
from paramserver.server.rpc.orders import Orders
from paramserver.server.rpc.pull import PullService
from paramserver.server.rpc.reshape import ReshapeService
from paramserver.server.rpc.stream_capacity import StreamCapacity
from paramserver.server.rpc.tokens import TokensService
from paramserver.server.rpc.unary_client import UnaryClient
from paramserver.server.rpc.watch import LeadershipBoard, LeadershipListener, WatchService
from paramserver.server.security.clock import ClusterClock
from paramserver.server.shard.leader import ShardLeader
from paramserver.server.shard.machine import ShardMachine
from paramserver.server.shard.options import LeaderOptions
from paramserver.server.shard.spectator import StepObserver
from paramserver.server.shard.state import Shard
from paramserver.server.shard.window import SumWindow
from paramserver.v1 import paramserver_pb2 as pb


class Assembly:
    """The components of one server.

    The arguments that are not listed below are described in `Hosting`, `CatalogueLeader`, `DataService` and
    `AdminService`.

    Args:
        members: Returns a record of each node whose address and data directory UUID are known to this node.
        save: Durably stores the list of nodes and groups that the metadata group sent.
        on_alarm: Called with the text of each alarm.
        on_leading: Called with (group, term) when this node starts to lead a group.
    """

    def __init__(
        self,
        *,
        identity: ServerInfo,
        addresses: Mapping[NodeId, str],
        layout: Mapping[GroupId, Configuration],
        catalogue: CatalogueMachine,
        runtime: NodeRuntime,
        threads: WorkerThreads,
        peers: Peers,
        folder: HostedDirectory,
        unary: UnaryClient,
        members: Callable[[], dict[NodeId, NodeRecord]],
        now_ms: Callable[[], int],
        lease_ms: int,
        leader_options: LeaderOptions,
        counters: Counters,
        save: Callable[[pb.Directory], None],
        on_alarm: Callable[[str], None],
        on_leading: Callable[[GroupId, int], None],
        blocking: Callable[[Callable[[], None]], Awaitable[None]],
        taken_up: Callable[[], None] = lambda: None,
        tokens: Callable[[tuple[AccessToken, ...], bool], None] = lambda *_: None,
        secured: bool = False,
        wall: ClusterClock | None = None,
        told: Callable[[], tuple[Told, Container[NodeId]]] | None = None,
        lacking: Callable[[str], Sequence[NodeId]] = lambda _: (),
        alarms: Callable[[], Iterable[str]] = tuple,
        gauges: Callable[[], Mapping[str, float]] = dict,
        disk_full: Callable[[], bool] = lambda: False,
        limits: Limits | None = None,
        spectator: StepObserver | None = None,
        picture: Callable[[pb.NodeStatus], None] = lambda _: None,
        lane_listener: LaneListener | None = None,
        post: PostLetter | None = None,
        spill: Path | None = None,
        on_deleted: Callable[[], None] = lambda: None,
    ) -> None:
        cluster = identity.cluster
        self._spill = spill
        self._on_deleted = on_deleted
        self._identity = identity
        self._runtime = runtime
        self._threads = threads
        self._folder = folder
        self._unary = unary
        self._members = members
        self._leader_options = leader_options
        self._lacking = lacking
        self._on_alarm = on_alarm
        self._on_leading = on_leading
        self._spectator = spectator
        self.catalogue = catalogue
        self._counters = counters
        self.load = Load()
        self.board = LeadershipBoard()
        self.shards: dict[GroupId, ShardLeader] = {}
        self.sum_window = SumWindow(leader_options.window_bytes)
        self.groups = Groups(node=identity.node, addresses=addresses, layout=layout)
        self.hosting = Hosting(
            groups=self.groups,
            runtime=runtime,
            peers=peers,
            folder=folder,
            new_replica=self.new_replica,
            replica_gone=self._replica_gone,
            save=save,
            changed=self.board.directory,
            blocking=blocking,
            taken_up=taken_up,
            tokens=tokens,
        )
        self._orders = Orders(
            self.hosting,
            self.groups,
            cluster=cluster,
            node_uuid=identity.node_uuid,
            term=lambda: self.groups.leader(CATALOGUE_GROUP)[1] if CATALOGUE_GROUP in self.groups.hosted else 0,
            leaders=self.shards,
        )
        self._internal = InternalService(self.groups, cluster, self._orders.order)
        freshness = Freshness(self.groups)
        limits = limits or Limits()
        self._capacity = StreamCapacity(limits, lambda group: [node for _, node in self.groups.places(group)])
        self.catalogue_leader = CatalogueLeader(
            catalogue,
            propose=self._propose_to_catalogue,
            confirm=lambda: freshness.confirm(CATALOGUE_GROUP),
            execute=Executor(self.groups, self._internal, cluster, unary),
            elsewhere=lambda: self.groups.elsewhere(CATALOGUE_GROUP),
            nodes=members,
            now_ms=now_ms,
            lease_ms=lease_ms,
            node_client=self._node_client,
            cluster=cluster,
            told=told,
            lacking=lacking,
            check_streams=self._capacity.check_shrinking,
        )
        self.busy = OverloadPolicy(limits)
        self._watchers = Quota(limits.watchers_max, "clients watch this node", limits, self.busy)
        self.data = DataService(
            leaders=self.shards,
            groups=self.groups,
            puller=PullService(self.groups, self.shards, freshness, limits, self.busy),
            cluster=cluster,
            limits=limits,
            busy=self.busy,
            load=self.load,
            lanes=lane_listener,
            post=post,
            lacking=lacking,
        )
        self._locks = LocksService(self.catalogue_leader, catalogue, wall)
        self.admin = AdminService(
            identity=identity,
            groups=self.groups,
            catalogue=catalogue,
            alarms=alarms,
            counters=counters.all,
            gauges=gauges,
            state=lambda: WAITING if self.waiting else "removed" if self.hosting.removed else "serving",
            disk_full=disk_full,
            reshape=ReshapeService(self.catalogue_leader, catalogue),
            tokens=TokensService(self.catalogue_leader, catalogue, secured=secured, wall=wall),
            backup=BackupService(self.catalogue_leader, catalogue, secured=secured, wall=wall),
            load=self.load,
            picture=picture,
            leaders=self.shards.values,
        )

    @property
    def waiting(self) -> bool:
        """Whether this node is joining an existing cluster, and the metadata group has not admitted it yet."""
        return self._folder.joined and not self.hosting.admitted.is_set()

    def shards_here(self) -> list[Shard]:
        """Return the shards of all data groups on this node."""
        machines = [hosted.machine for _, hosted in sorted(self.groups.hosted.items())]
        return [shard for one in machines if isinstance(one, ShardMachine) for shard in one.shards.values()]

    def handlers(self, clients: MethodHandlers, nodes: MethodHandlers) -> tuple[grpc.GenericRpcHandler, ...]:
        """Return the handlers of all services.

        `clients` applies the limits for clients. `nodes` serves other servers and operators, without those limits.
        """
        me = self._identity
        return (
            CatalogueService(
                leader=self.catalogue_leader,
                machine=self.catalogue,
                groups=self.groups,
                cluster=me.cluster,
                zone=me.zone,
                members=lambda: self._members() if self._folder.activated else {},
                capacity=self._capacity,
            ).handlers(clients),
            self.data.handlers(clients),
            self._locks.handlers(clients),
            WatchService(
                self.board, self._watchers, node=me.node, address=me.address, cluster=me.cluster, zone=me.zone
            ).handlers(clients),
            self.admin.handlers(nodes),
            self._internal.handlers(nodes),
        )

    def new_replica(self, group: GroupId, replica: ReplicaId) -> tuple[StateMachine, GroupListener]:
        """Create an empty state machine and a listener for a replica of `group`."""
        if group == CATALOGUE_GROUP:
            self.catalogue.reset()
            return self.catalogue, LeadershipListener(group, self.catalogue_leader, self.board)
        machine = ShardMachine(group, self._spill)
        leader = self.shards[group] = ShardLeader(
            machine=machine,
            replica=replica,
            handle=lambda: self._runtime.groups[group],
            threads=self._threads,
            options=self._leader_options,
            lacking=self._lacking,
            sum_window=self.sum_window,
            spectator=self._spectator,
            address_of=lambda member: self._address_of(group, member),
            on_alarm=self._on_alarm,
            on_leading=lambda term: self._on_leading(group, term),
        )
        # The callback below must capture only the counters. Capturing the leader would keep its replica in memory after
        # the replica is deleted.
        counts = leader.counters
        self._counters.include("", lambda: counts)
        return machine, LeadershipListener(group, leader, self.board)

    def _replica_gone(self, group: GroupId) -> None:
        self.shards.pop(group, None)
        self._on_deleted()
        if group == CATALOGUE_GROUP:
            self.catalogue.reset()

    def _address_of(self, group: GroupId, member: ReplicaId) -> str:
        handle = self._runtime.groups.get(group)
        node = handle.nodes.get(member, 0) if handle is not None else 0
        return self.groups.addresses.get(node, "")

    async def _propose_to_catalogue(self, payload: bytes) -> Outcome:
        return await propose(self._runtime.groups[CATALOGUE_GROUP], payload)

    def _node_client(self, term: int) -> GrpcNodeClient:
        return GrpcNodeClient(
            self.groups,
            self._unary,
            term=term,
            cluster=self._identity.cluster,
            protocol=self._identity.protocol,
            nodes=lambda: {**self._members(), **self.catalogue.nodes},
            own_status=self.admin.status,
            own_order=self._orders.order,
        )
