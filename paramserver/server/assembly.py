"""Connects a server's state machines, leaders and services, for both real servers and the simulator.

Everything that differs between the two, such as threads, files and sockets, is passed to the constructor. The simulator
therefore tests the same wiring that users run.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import grpc

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Configuration, GroupId, NodeId, ReplicaId
from paramserver.consensus.runtime import NodeRuntime
from paramserver.consensus.runtime.interface import GroupListener, Outcome, Refused, StateMachine, WorkerThreads
from paramserver.consensus.runtime.threads.mailbox import PostLetter
from paramserver.net.access import Access, access_in
from paramserver.server.calls.admission import OverloadPolicy, Quota
from paramserver.server.calls.handlers import Context, MethodHandlers
from paramserver.server.calls.limits import Limits
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP, read_terms, token_digest
from paramserver.server.catalogue.commands import UrgentCommand, decode
from paramserver.server.catalogue.leader import CatalogueLeader
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.placement.moved import Told
from paramserver.server.catalogue.placement.registrar import Witness
from paramserver.server.catalogue.placement.replica_moves import TARGET_PATIENCE_S
from paramserver.server.catalogue.state import AccessToken, NodeRecord, TokenRole
from paramserver.server.features import OWNERS
from paramserver.server.hosting import HostedDirectory, Hosting, Peers
from paramserver.server.lanes.listener import LaneListener
from paramserver.server.observe.counters import Counters
from paramserver.server.observe.job_board import JobBoard
from paramserver.server.observe.load import Load
from paramserver.server.peers.execute import Executor, InternalService
from paramserver.server.peers.groups import Groups, propose
from paramserver.server.peers.node_client import WAITING, GrpcNodeClient
from paramserver.server.peers.orders import Orders
from paramserver.server.peers.relay import Relay
from paramserver.server.peers.unary_client import UnaryClient
from paramserver.server.reads.by_name.direct import DirectRows
from paramserver.server.reads.by_name.models import Names
from paramserver.server.reads.by_name.probes import Probes
from paramserver.server.reads.by_name.replicas import Replicas
from paramserver.server.reads.by_name.routing import Router
from paramserver.server.reads.freshness import Freshness
from paramserver.server.reads.pull import PullService
from paramserver.server.rpc.admin import AdminService, ServerInfo, StatusSources
from paramserver.server.rpc.backup import BackupService
from paramserver.server.rpc.catalogue import CatalogueService
from paramserver.server.rpc.data import DataService
from paramserver.server.rpc.joining import Charter, JoinService
from paramserver.server.rpc.locks import LocksService
from paramserver.server.rpc.reader import ReaderService
from paramserver.server.rpc.reshape import ReshapeService
from paramserver.server.rpc.stream_capacity import StreamCapacity
from paramserver.server.rpc.tokens import TokensService
from paramserver.server.rpc.unrecorded_owners import UnrecordedOwners
from paramserver.server.rpc.watch import LeadershipBoard, LeadershipListener, WatchService
from paramserver.server.security.clock import ClusterClock
from paramserver.server.security.tokens import CALLER
from paramserver.server.shard.leader.leader import ShardLeader
from paramserver.server.shard.leader.step_metrics import StepObserver
from paramserver.server.shard.leader.window import SumWindow
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.state import Shard
from paramserver.server.shard.options import LeaderOptions
from paramserver.v1 import paramserver_pb2 as pb


@dataclass(frozen=True, kw_only=True)
class Execution:
    """The consensus runtime, the threads and the clocks."""

    runtime: NodeRuntime
    threads: WorkerThreads
    after_input: Callable[[Callable[[], None]], object]
    """Schedules a call for the event loop's next iteration, which also reads the input that has arrived."""
    now_ms: Callable[[], int]
    wall: ClusterClock | None


@dataclass(frozen=True, kw_only=True)
class Storage:
    """The data directory. `Hosting` describes the callbacks."""

    directory: HostedDirectory
    save: Callable[[pb.Directory], None]
    run_blocking: Callable[[Callable[[], None]], Awaitable[None]]
    on_addresses_recorded: Callable[[], None] = lambda: None
    scratch: Path | None = None
    """Where the data groups keep their scratch files."""


@dataclass(frozen=True, kw_only=True)
class Network:
    """The connections to other nodes, and what this node knows about them. See also `CatalogueLeader`."""

    addresses: Mapping[NodeId, str]
    peers: Peers
    unary: UnaryClient
    members: Callable[[], dict[NodeId, NodeRecord]]
    """Returns a record of each node whose address and data directory UUID are known to this node."""
    reported_addresses: Callable[[], tuple[Told, Container[NodeId]]] | None = None
    nodes_without: Callable[[str], Sequence[NodeId]] = lambda _: ()
    """Returns the nodes with replicas that may not support the named feature."""
    peer_starts_closed: Callable[[], bool] = lambda: False
    witness: Witness | None = None
    charter: Charter | None = None
    """Without it, no server can join automatically."""
    lane_listener: LaneListener | None = None
    send_message: PostLetter | None = None
    tls: bool = False


@dataclass(frozen=True, kw_only=True)
class Observers:
    """The receivers of the server's events, and the sources of its status."""

    counters: Counters
    on_alarm: Callable[[str], None]
    on_leading: Callable[[GroupId, int], None]
    """Called with (group, term) when this node starts to lead a group."""
    on_tokens: Callable[[tuple[AccessToken, ...]], None] = lambda _: None
    on_replica_deleted: Callable[[], None] = lambda: None
    steps: StepObserver | None = None
    status: StatusSources | None = None


@dataclass(frozen=True, kw_only=True)
class Options:
    layout: Mapping[GroupId, Configuration]
    lease_ms: int
    leader: LeaderOptions
    limits: Limits | None = None
    target_patience_s: float = TARGET_PATIENCE_S
    heal_after_s: float = 0.0
    start_closed: bool = False
    first_replicas: int = 0


class Assembly:
    """The components of one server."""

    def __init__(
        self,
        *,
        identity: ServerInfo,
        catalogue: CatalogueMachine,
        execution: Execution,
        storage: Storage,
        network: Network,
        observers: Observers,
        options: Options,
    ) -> None:
        cluster, wall = identity.cluster, execution.wall
        self._identity = identity
        self._execution = execution
        self._storage = storage
        self._network = network
        self._observers = observers
        self._options = options
        self.catalogue = catalogue
        self.load = Load()
        self.board = LeadershipBoard()
        self.shards: dict[GroupId, ShardLeader] = {}
        self.sum_window = SumWindow(options.leader.window_bytes)
        self.groups = Groups(node=identity.node, addresses=network.addresses, layout=options.layout)
        self.hosting = Hosting(
            groups=self.groups,
            runtime=execution.runtime,
            peers=network.peers,
            folder=storage.directory,
            new_replica=self.new_replica,
            replica_gone=self._replica_gone,
            save=storage.save,
            changed=self.board.directory,
            blocking=storage.run_blocking,
            on_addresses_recorded=storage.on_addresses_recorded,
            tokens=observers.on_tokens,
        )
        self._orders = Orders(
            self.hosting,
            self.groups,
            cluster=cluster,
            node_uuid=identity.node_uuid,
            term=lambda: self.groups.leader(CATALOGUE_GROUP)[1] if CATALOGUE_GROUP in self.groups.hosted else 0,
            leaders=self.shards,
        )
        self._relay = Relay(self.groups, network.unary, cluster, self._connected_peers)
        self._internal = InternalService(self.groups, cluster, self._orders.order, self._relay)
        self.freshness = freshness = Freshness(self.groups, network.send_message)
        limits = options.limits or Limits()
        self._capacity = StreamCapacity(limits, lambda group: [node for _, node in self.groups.places(group)])
        self.catalogue_leader = CatalogueLeader(
            catalogue,
            propose=self._propose_to_catalogue,
            confirm=lambda: freshness.confirm(CATALOGUE_GROUP),
            execute=Executor(self.groups, self._internal, cluster, self._relay),
            elsewhere=lambda: self.groups.elsewhere(CATALOGUE_GROUP),
            nodes=network.members,
            now_ms=execution.now_ms,
            lease_ms=options.lease_ms,
            node_client=self._node_client,
            cluster=cluster,
            reported_addresses=network.reported_addresses,
            lacking=network.nodes_without,
            peer_starts_closed=network.peer_starts_closed,
            witness=network.witness,
            check_streams=self._capacity.check_shrinking,
            target_patience_s=options.target_patience_s,
            heal_after_s=options.heal_after_s,
            start_closed=options.start_closed,
            first_replicas=options.first_replicas,
        )
        self.jobs = JobBoard(self.catalogue_leader, catalogue)
        self.busy = OverloadPolicy(limits)
        self._watchers = Quota(limits.watchers_max, "clients watch this node", limits, self.busy)
        puller = PullService(self.groups, self.shards, freshness, limits, self.busy)
        router = Router(self.groups, network.unary)
        names = Names(catalogue, freshness, router)
        owners = UnrecordedOwners(names.current_spec, lambda: not network.nodes_without(OWNERS))
        self.data = DataService(
            leaders=self.shards,
            groups=self.groups,
            puller=puller,
            cluster=cluster,
            limits=limits,
            busy=self.busy,
            load=self.load,
            lanes=network.lane_listener,
            post=network.send_message,
            established=owners.established,
        )
        rows, pace = self.data.rows, self.data.pace
        self._probes = Probes(self.groups, freshness, network.unary)
        self._reader = ReaderService(
            names=names,
            direct=DirectRows(names, router, freshness, self._probes, rows, pace, self.load),
            replicas=Replicas(router, puller, rows, pace, self.load, cluster),
            room=self.data.writing,
            pace=pace,
            busy=self.busy,
            load=self.load,
            cluster_name="" if network.charter is None else network.charter.identity.name,
            patience=network.unary.patience,
            owners=owners,
        )
        self._locks = LocksService(self.catalogue_leader, catalogue, wall)
        self.admin = AdminService(
            identity=identity,
            groups=self.groups,
            catalogue=catalogue,
            sources=observers.status or StatusSources(),
            counters=observers.counters.all,
            state=lambda: WAITING if self.waiting else "removed" if self.hosting.removed else "serving",
            reshape=ReshapeService(self.catalogue_leader, catalogue),
            tokens=TokensService(self.catalogue_leader, catalogue, secured=network.tls, wall=wall),
            backup=BackupService(self.catalogue_leader, catalogue, secured=network.tls, wall=wall),
            load=self.load,
            leaders=self.shards.values,
            founding=self._founding,
            jobs=self.jobs,
        )

    @property
    def waiting(self) -> bool:
        """Whether this node is joining an existing cluster, and the metadata group has not admitted it yet."""
        return self._storage.directory.joined and not self.hosting.admitted.is_set()

    @property
    def has_models(self) -> bool:
        """Whether a replica on this node shows that the cluster has ever had a model."""
        return self.catalogue.next_model > 1 or bool(self.shards_here())

    def shards_here(self) -> list[Shard]:
        """Return the shards of all data groups on this node."""
        machines = [hosted.machine for _, hosted in sorted(self.groups.hosted.items())]
        return [shard for one in machines if isinstance(one, ShardMachine) for shard in one.shards.values()]

    def handlers(self, clients: MethodHandlers, nodes: MethodHandlers) -> tuple[grpc.GenericRpcHandler, ...]:
        """Return the handlers of all services.

        `clients` applies the limits for clients. `nodes` serves other servers and operators, without those limits.
        """
        me, charter = self._identity, self._network.charter
        # The data groups need no guard, because a client reaches them only with a model's id.
        when_open, joining = clients.guarded(self._admit), self._join_service()
        return (
            *CatalogueService(
                leader=self.catalogue_leader,
                machine=self.catalogue,
                groups=self.groups,
                cluster=me.cluster,
                zone=me.zone,
                members=lambda: self._network.members() if self._storage.directory.activated else {},
                capacity=self._capacity,
                jobs=self.jobs,
                founding=lambda: self._storage.directory.founding,
                name="" if charter is None else charter.identity.name,
                token_digest=token_digest("") if charter is None else read_terms(charter.terms).token_digest,
            ).handlers(when_open, always=clients),
            self.data.handlers(clients),
            self._reader.handlers(when_open),
            self._locks.handlers(when_open),
            WatchService(
                self.board, self._watchers, node=me.node, address=me.address, cluster=me.cluster, zone=me.zone
            ).handlers(clients),
            self._probes.handlers(nodes),
            self.admin.handlers(nodes, joining),
            self._internal.handlers(nodes, self._consulted, None if joining is None else joining.join),
        )

    def _join_service(self) -> JoinService | None:
        if (charter := self._network.charter) is None:
            return None
        return JoinService(charter, self.catalogue_leader, self.catalogue, self.groups, self._network.unary)

    def _founding(self) -> pb.Founding | None:
        directory = self._storage.directory
        return pb.Founding(id=directory.founding, time_ms=directory.founded_ms) if directory.founding else None

    async def _consulted(self, _request: pb.ConsultRequest, _context: Context) -> pb.ConsultResponse:
        members = self._network.members().values() if self._storage.directory.activated else ()
        return pb.ConsultResponse(
            cluster=self._identity.cluster,
            founding=self._founding(),
            folders=[node.node_uuid for node in members],
            directory=self.hosting.current,
            leads=self.catalogue_leader.leads,
            node_uuid=self._identity.node_uuid,
            has_models=self.has_models,
        )

    def _admit(self, metadata: Iterable[Any] | None) -> None:
        caller = CALLER.get()
        is_admin = caller is None or caller.role is TokenRole.ADMIN
        self.catalogue_leader.opening.admit(access_in(metadata) if is_admin else Access.WORKER)

    def new_replica(self, group: GroupId, replica: ReplicaId) -> tuple[StateMachine, GroupListener]:
        """Create an empty state machine and a listener for a replica of `group`."""
        if group == CATALOGUE_GROUP:
            self.catalogue.reset()
            return self.catalogue, LeadershipListener(group, self.catalogue_leader, self.board)
        machine = ShardMachine(group, self._storage.scratch)
        leader = self.shards[group] = ShardLeader(
            machine=machine,
            replica=replica,
            handle=lambda: self._execution.runtime.groups[group],
            threads=self._execution.threads,
            options=self._options.leader,
            lacking=self._network.nodes_without,
            after_input=self._execution.after_input,
            sum_window=self.sum_window,
            step_metrics=self._observers.steps,
            address_of=lambda member: self._address_of(group, member),
            on_alarm=self._observers.on_alarm,
            on_leading=lambda term: self._observers.on_leading(group, term),
        )
        # The callback below must capture only the counters. Capturing the leader would keep its replica in memory after
        # the replica is deleted.
        counts = leader.counters
        self._observers.counters.include("", lambda: counts)
        return machine, LeadershipListener(group, leader, self.board)

    def _replica_gone(self, group: GroupId) -> None:
        self.shards.pop(group, None)
        self._observers.on_replica_deleted()
        if group == CATALOGUE_GROUP:
            self.catalogue.reset()

    def _address_of(self, group: GroupId, member: ReplicaId) -> str:
        handle = self._execution.runtime.groups.get(group)
        node = handle.nodes.get(member, 0) if handle is not None else 0
        return self.groups.addresses.get(node, "")

    async def _propose_to_catalogue(self, payload: bytes) -> Outcome:
        handle = self._execution.runtime.groups[CATALOGUE_GROUP]
        outcome = await propose(handle, payload)
        if isinstance(outcome, Refused) and outcome.full and isinstance(decode(payload).command, UrgentCommand):
            return await propose(handle, payload, urgent=True)
        return outcome

    def _connected_peers(self) -> set[NodeId]:
        pace = (self._observers.status or StatusSources()).pace()
        return set() if pace is None else {peer.node for peer in pace.peers if peer.connected}

    def _node_client(self, term: int) -> GrpcNodeClient:
        return GrpcNodeClient(
            self.groups,
            self._network.unary,
            self._relay,
            term=term,
            cluster=self._identity.cluster,
            protocol=self._identity.protocol,
            nodes=lambda: {**self._network.members(), **self.catalogue.nodes},
            own_status=self.admin.status,
            own_order=self._orders.order,
        )
