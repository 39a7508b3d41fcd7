"""The `Admin` service, which reports this node's status and routes administrative calls to their handlers.

The status is built on the event loop from values that the replicas have already computed. It lists at most BLOCKS_MAX
blocks (slices of models), so that a status request cannot delay votes and heartbeats.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import grpc

from paramserver.consensus.core.configuration import encode_configuration, next_replica_of
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Status
from paramserver.consensus.core.protocols import RAFT
from paramserver.numerics import kernels
from paramserver.server.calls.handlers import Context, MethodHandlers
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.protos import from_lease
from paramserver.server.catalogue.state import ModelRecord
from paramserver.server.observe.job_board import JobBoard
from paramserver.server.observe.load import Load
from paramserver.server.observe.read_summary import to_messages
from paramserver.server.peers.groups import Groups, Hosted, home_of
from paramserver.server.rpc.backup import BackupService
from paramserver.server.rpc.block_digests import add_missing_digests
from paramserver.server.rpc.joining import JoinService
from paramserver.server.rpc.reshape import ReshapeService
from paramserver.server.rpc.tokens import TokensService
from paramserver.server.shard.leader.leader import ShardLeader
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.reads.table_usage import table_states
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire import previous_release
from paramserver.wire.messages import build
from paramserver.wire.methods import Method

BLOCKS_MAX = 20_000
"""The most blocks that one status lists. If the list is truncated, the status includes an alarm that reports this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerInfo:
    """The facts about this server that do not change while its process runs."""

    node: int
    address: str
    cluster: bytes
    node_uuid: bytes
    incarnation: int
    version: str
    durability: str
    zone: str = ""
    machine: str = ""
    protocol: str = RAFT
    memory_capacity: int = 0
    first_replicas: int = 0
    """The value of `--replicas`, or 0."""


@dataclass(frozen=True)
class StatusSources:
    """The parts of a status that come from the server's process."""

    alarms: Callable[[], Iterable[str]] = tuple
    gauges: Callable[[], Mapping[str, float]] = dict
    disk_full: Callable[[], bool] = lambda: False
    pace: Callable[[], pb.NodePace | None] = lambda: None
    recovered_bytes: Callable[[], int] = int
    add_page_fields: Callable[[pb.NodeStatus], None] = lambda _: None
    """Adds the monitoring page's extra fields to a status, if the request asks for them."""


class AdminService:
    def __init__(
        self,
        *,
        identity: ServerInfo,
        groups: Groups,
        catalogue: CatalogueMachine | None,
        sources: StatusSources,
        counters: Callable[[], Mapping[str, int]],
        state: Callable[[], str] = lambda: "serving",
        reshape: ReshapeService | None = None,
        tokens: TokensService | None = None,
        backup: BackupService | None = None,
        load: Load | None = None,
        leaders: Callable[[], Iterable[ShardLeader]] = tuple,
        founding: Callable[[], pb.Founding | None] = lambda: None,
        jobs: JobBoard | None = None,
    ) -> None:
        self._identity = identity
        self._groups = groups
        self._catalogue = catalogue
        self._sources = sources
        self._counters = counters
        self._state = state
        self._reshape = reshape
        self._tokens = tokens
        self._backup = backup
        self._load = load or Load()
        self._leaders = leaders
        self._founding = founding
        self._jobs = jobs

    def handlers(self, calls: MethodHandlers, joining: JoinService | None = None) -> grpc.GenericRpcHandler:
        methods: dict[Method, Any] = {Method.STATUS: self.status}
        if joining is not None:
            methods[Method.INIT] = joining.init
        if self._reshape is not None:
            methods[Method.MEMBERS] = self._reshape.members
            methods[Method.RESHAPE] = self._reshape.reshape
        if self._tokens is not None:
            methods[Method.TOKENS] = self._tokens.tokens
        if self._backup is not None:
            methods[Method.BACKUP] = self._backup.backup
            methods[Method.RESTORE] = self._backup.restore
        return calls.service(methods)

    async def status(self, request: pb.StatusRequest, context: Context = None) -> pb.NodeStatus:
        status = self.status_now(request)
        if request.blocks:
            await add_missing_digests(status, self._leaders())
        return status

    def _replicas(self) -> int:
        """Return the recorded number of replicas from the newer of this node's two sources, or 0."""
        if self._catalogue is not None and self._catalogue.placement.directory > self._groups.directory:
            return self._catalogue.placement.replicas
        return self._groups.replicas

    def status_now(self, request: pb.StatusRequest) -> pb.NodeStatus:
        alarms = list(self._sources.alarms())
        left = BLOCKS_MAX if request.blocks else 0
        groups = []
        for group in sorted(self._groups.hosted):
            state = self._group(self._groups.hosted[group], left, request.model)
            if not request.brief or request.picture:
                self._tell_load(state, self._groups.hosted[group])
            left -= len(state.blocks)
            groups.append(state)
        if request.blocks and left == 0:
            alarms.append(f"the block list is truncated to the limit of {BLOCKS_MAX}")
        me = self._identity
        models = self._catalogue.models.values() if self._catalogue is not None and not request.brief else ()
        status = pb.NodeStatus(
            node=me.node,
            address=me.address,
            cluster=me.cluster,
            node_uuid=me.node_uuid,
            incarnation=me.incarnation,
            version=me.version,
            durability=me.durability,
            kernels=kernels.in_use(),
            groups=groups,
            models=[_model(model) for model in models],
            alarms=alarms,
            counters={} if request.brief else self._counters(),
            gauges={} if request.brief else self._sources.gauges(),
            state=self._state(),
            disk_full=self._sources.disk_full(),
            directory=self._groups.directory,
            replicas=self._replicas() or me.first_replicas,
            zone=me.zone,
            machine=me.machine,
            founding=self._founding(),
            protocol=me.protocol,
            memory_capacity=me.memory_capacity,
            recovered_bytes=self._sources.recovered_bytes(),
            pace=self._sources.pace(),
            suspended=[leader.group for leader in self._leaders() if leader.suspended],
            **previous_release.NODE_STATUS,
        )
        if not request.brief or request.HasField("jobs"):
            self._add_awaited(status)
        if request.HasField("jobs") and self._jobs is not None:
            jobs = self._jobs.jobs(ranks=request.jobs.ranks, curves=request.jobs.curves, model=request.model)
            status.jobs.extend(build(pb.JobReport, job) for job in jobs)
        if not request.brief or request.picture:
            status.reads.extend(to_messages(self._load.reads))
        if request.picture:
            self._sources.add_page_fields(status)
        return status

    def _add_awaited(self, status: pb.NodeStatus) -> None:
        """Add the ranks that this node's leaders are waiting for, and the client name of each rank."""
        for leader in self._leaders():
            for model, (step, place, mask) in leader.awaited().items():
                ranks = [rank for rank in range(mask.bit_length()) if mask >> rank & 1]
                status.awaited.add(model=model, step=step, place=place, ranks=ranks)
        for rank in (rank for described in status.models for rank in described.ranks):
            if self._catalogue is not None and (session := self._catalogue.session(rank.session)) is not None:
                rank.client = session.name

    def _tell_load(self, state: pb.GroupState, hosted: Hosted) -> None:
        """Add the size of the replica's data and its client traffic to `state`."""
        if not isinstance(hosted.machine, ShardMachine):
            return
        for shard in hosted.machine.shards.values():
            state.block_count += shard.info.create.blocks
            state.weight_bytes += shard.weight_bytes()
        load, rates = self._load.of(hosted.group), self._load.rates(hosted.group)
        state.load.CopyFrom(
            pb.GroupLoad(
                pushes=load.pushes,
                pushed_bytes=load.pushed_bytes,
                returned_bytes=load.returned_bytes,
                pulls=load.pulls,
                pulled_bytes=load.pulled_bytes,
                pushes_per_s=rates.pushes,
                pushed_bytes_per_s=rates.pushed_bytes,
                returned_bytes_per_s=rates.returned_bytes,
                pulls_per_s=rates.pulls,
                pulled_bytes_per_s=rates.pulled_bytes,
            )
        )

    def _group(self, hosted: Hosted, blocks_max: int, model: int) -> pb.GroupState:
        status: Any = hosted.handle.status()
        state = pb.GroupState(group=hosted.group, replica=hosted.replica, role="stopped", problem=status.problem)
        state.state_bytes = hosted.machine.size_bytes()
        state.distrusted = status.distrusted
        core = status.core
        if core is not None:
            _, leader_node, _ = hosted.handle.leader()
            state.role = core.role.name.lower()
            state.term = core.term
            state.leader_node = leader_node
            state.commit_index = core.commit_index
            state.applied_index = core.applied_index
            state.last_index = core.last_index
            state.snapshot_index = core.snapshot_index
            state.flushed_index = core.flushed_index
            _tell_more(state, core)
        if isinstance(hosted.machine, ShardMachine):
            state.tables.extend(table_states(hosted.machine.shards.values()))
        if blocks_max and isinstance(hosted.machine, ShardMachine):
            state.blocks.extend(_blocks(hosted.machine, blocks_max, model))
        return state


def _tell_more(state: pb.GroupState, core: Status) -> None:
    """Add the replica's log position, status flags and membership to `state`."""
    state.first_index = core.first_index
    state.last_term = core.last_term
    state.leader_replica = core.leader
    state.serving = core.ready_to_serve
    state.transferee = core.transferee
    state.quiesced = core.quiesced
    state.forgetful = core.forgetful
    state.storage_stalled = core.storage_stalled
    state.removed = core.removed
    configuration = core.configuration
    if configuration is None:
        return
    state.configuration_index = core.configuration_index
    state.joint = bool(configuration.outgoing)
    state.next_replica = next_replica_of(configuration)
    state.configuration = encode_configuration(configuration)
    incoming = set(configuration.voters) - set(configuration.outgoing) if configuration.outgoing else set()
    roles = {voter: pb.INCOMING if voter in incoming else pb.VOTER for voter in configuration.voters}
    roles.update(dict.fromkeys(set(configuration.outgoing) - set(configuration.voters), pb.OUTGOING))
    roles.update(dict.fromkeys(configuration.learners, pb.LEARNER))
    uuids = {home.replica: home.uuid for home in configuration.homes}
    for replica, role in roles.items():
        state.members.add(
            replica=replica,
            node=home_of(configuration, replica),
            role=role,
            match_index=core.last_index if replica == state.replica else core.match.get(replica, 0),
            node_uuid=uuids.get(replica, b""),
        )
    if state.replica in configuration.learners and state.role == "follower":
        state.role = "learner"


def _blocks(machine: ShardMachine, blocks_max: int, only: int) -> Iterable[pb.BlockState]:
    """Yield the state of up to `blocks_max` blocks of the model with id `only`, or of all models if it is 0."""
    for model, shard in machine.shards.items():
        if only not in (0, model):
            continue
        for index, block in enumerate(shard.block_versions):
            if blocks_max == 0:
                return
            blocks_max -= 1
            digest = block.digest_of(block.version)
            yield pb.BlockState(
                model=model,
                block=shard.info.block_at(index),
                version=block.version,
                digest=digest.hex() if digest else "",
            )


def _model(model: ModelRecord) -> pb.ModelState:
    return pb.ModelState(
        model=model.model,
        generation=model.generation,
        name=model.spec.name,
        open=model.open,
        parameters=model.spec.parameters,
        ranks=[from_lease(rank, lease) for rank, lease in enumerate(model.leases)],
        view=model.view.number,
        shards=[build(pb.Shard, shard) for shard in model.shards],
    )
