"""A node's status as frozen dataclasses, which the commands and the monitoring page analyze."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import field

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.transport.fitness import Cause, State, Verdict
from paramserver.server.observe.job_status import AwaitedReport, JobReport
from paramserver.server.observe.read_summary import ReadsReport, from_message
from paramserver.v1 import paramserver_pb2
from paramserver.wire.messages import read
from paramserver.wire.table_usage import TableUsage

LEADER = "leader"
ROLES = {
    paramserver_pb2.MEMBER_ROLE_UNSPECIFIED: "voter",
    paramserver_pb2.VOTER: "voter",
    paramserver_pb2.LEARNER: "learner",
    paramserver_pb2.OUTGOING: "outgoing",
    paramserver_pb2.INCOMING: "incoming",
}


@dataclass(frozen=True, slots=True)
class BlockReport:
    model: int
    block: int
    version: int
    digest: str


@dataclass(frozen=True, slots=True)
class MemberReport:
    replica: int
    node: int
    role: str
    match_index: int


@dataclass(frozen=True, slots=True)
class LoadReport:
    """The client traffic of one replica, as totals since its process started and as recent rates.

    `pushes` and `pulls` count blocks, which are slices of a model's weights. Bytes are counted as they are encoded on
    the wire.
    """

    pushes: int = 0
    pushed_bytes: int = 0
    returned_bytes: int = 0
    pulls: int = 0
    pulled_bytes: int = 0
    pushes_per_s: float = 0.0
    pushed_bytes_per_s: float = 0.0
    returned_bytes_per_s: float = 0.0
    pulls_per_s: float = 0.0
    pulled_bytes_per_s: float = 0.0


@dataclass(frozen=True, slots=True)
class GroupReport:
    """One replica's view of its group. `problem` explains why the replica is not running, or is empty."""

    group: int
    replica: int
    role: str
    term: int
    leader_node: int
    commit_index: int
    applied_index: int
    last_index: int
    snapshot_index: int
    flushed_index: int
    problem: str
    state_bytes: int
    blocks: tuple[BlockReport, ...] = ()
    first_index: int = 0
    members: tuple[MemberReport, ...] = ()
    """The members in the configuration that this replica uses."""
    configuration_index: int = 0
    joint: bool = False
    next_replica: int = 0
    transferee: int = 0
    quiesced: bool = False
    forgetful: bool = False
    storage_stalled: bool = False
    removed: bool = False
    distrusted: str = ""
    """Why the replica's state is considered wrong and is being rebuilt. It is empty for a healthy replica."""
    block_count: int = 0
    weight_bytes: int = 0
    """The size of one version of the replica's blocks, in fp32."""
    load: LoadReport = LoadReport()
    serving: bool = False
    """True if the replica leads and has applied all entries that earlier leaders committed."""
    tables: tuple[TableUsage, ...] = ()

    @property
    def leads(self) -> bool:
        return self.role.lower() == LEADER


@dataclass(frozen=True, slots=True)
class RankReport:
    rank: int
    lease_epoch: int
    held: bool
    session: int


@dataclass(frozen=True, slots=True)
class ShardReport:
    group: int
    first_block: int
    blocks: int
    stride: int = 0


@dataclass(frozen=True, slots=True)
class ModelReport:
    model: int
    generation: int
    name: str
    open: bool
    parameters: int
    view: int
    ranks: tuple[RankReport, ...]
    shards: tuple[ShardReport, ...]


def name_of(member: State | Cause) -> str:
    """Return the name of a state or cause in a status, such as "catching up"."""
    return member.name.lower().replace("_", " ")


_STATES = {name_of(state): state for state in State}
_CAUSES = {name_of(cause): cause for cause in Cause}


@dataclass(frozen=True, slots=True)
class VerdictReport:
    """A node's `Verdict`, with the names that `status --json` prints."""

    state: str = name_of(State.UNKNOWN)
    cause: str = name_of(Cause.UNKNOWN)
    slowdown: float = 0.0

    def parsed(self) -> Verdict:
        return Verdict(_STATES.get(self.state, State.UNKNOWN), _CAUSES.get(self.cause, Cause.UNKNOWN), self.slowdown)


@dataclass(frozen=True, slots=True)
class PeerReport:
    node: int
    connected: bool = True
    lag_seconds: float = 0.0
    lag_bytes: int = 0
    left_behind: bool = False
    limiting: bool = False
    verdict: VerdictReport | None = None


@dataclass(frozen=True, slots=True)
class PaceReport:
    """How busy a node is, and how well the followers of its leaders keep up. The protobuf file describes the fields."""

    peers: tuple[PeerReport, ...] = ()
    disk_busy: float = 0.0
    disk_stalled: bool = False
    cpu_cores: float = 0.0
    volume_bytes: int = 0
    verdict: VerdictReport | None = None
    volume_size_bytes: int = 0
    cpu_waiting: float = 0.0
    loop_late: float = 0.0

    @property
    def summary(self) -> str:
        """The verdict in a few words, such as "unfit (slow disk)", or "-" for a server that reports none."""
        if self.verdict is None:
            return "-"
        state, cause = self.verdict.state, self.verdict.cause
        if state == name_of(State.UNKNOWN):
            return "not measured yet"
        if _STATES.get(state) not in (State.SLOWER, State.FOLLOWING, State.UNFIT):
            return state
        return f"{state} ({'cause unknown' if cause == name_of(Cause.UNKNOWN) else cause})"


@dataclass(frozen=True, slots=True)
class NodeReport:
    node: int
    address: str
    cluster: str
    node_uuid: str
    incarnation: int
    version: str
    durability: str
    groups: tuple[GroupReport, ...]
    models: tuple[ModelReport, ...]
    alarms: tuple[str, ...]
    counters: Mapping[str, int] = field(default_factory=dict)
    gauges: Mapping[str, float] = field(default_factory=dict)
    state: str = "serving"
    disk_full: bool = False
    zone: str = ""
    kernels: str = "numpy"
    protocol: str = "raft"
    pace: PaceReport | None = None
    """None if the status has no such report."""
    suspended: tuple[int, ...] = ()
    machine: str = ""
    replicas: int = 0
    """The cluster's number of replicas per group as this node knows it, or 0 for the default."""
    reads: tuple[ReadsReport, ...] = ()
    jobs: tuple[JobReport, ...] = ()
    awaited: tuple[AwaitedReport, ...] = ()
    """The input of `jobs.jobs_of`. Only the leader of the metadata group reports `jobs`, and only on request."""

    def group(self, group: int) -> GroupReport | None:
        return next((one for one in self.groups if one.group == group), None)

    def peer(self, node: int) -> PeerReport:
        """Return what this node reports about another one. Without a report, that node is assumed to keep up."""
        return next((one for one in (self.pace.peers if self.pace else ()) if one.node == node), PeerReport(node))

    @property
    def verdict(self) -> Verdict | None:
        """The node's verdict on itself, or None if its status has none."""
        if self.pace is None or self.pace.verdict is None:
            return None
        return self.pace.verdict.parsed()

    @property
    def disk_problem(self) -> str:
        return "full" if self.disk_full else "stalled" if self.pace and self.pace.disk_stalled else ""


@dataclass(frozen=True, slots=True)
class UnreachableNode:
    """A node that did not respond. `node` is 0 if only its address is known.

    `code` is the name of the failed call's gRPC status, and `condition` is a `Condition`. Both may be empty.
    """

    address: str
    cause: str
    node: int = 0
    code: str = ""
    condition: str = ""


Answer = NodeReport | UnreachableNode


def reached(answers: Iterable[Answer]) -> tuple[NodeReport, ...]:
    return tuple(answer for answer in answers if isinstance(answer, NodeReport))


def leader_of(answers: Iterable[Answer], group: int) -> NodeReport | None:
    """Return the node that leads `group`.

    If several nodes claim to lead, return the one with the highest term. The others were deposed and do not know it
    yet.
    """
    leaders = []
    for node in reached(answers):
        state = node.group(group)
        if state is not None and state.leads:
            leaders.append((state.term, node))
    return max(leaders, key=lambda pair: pair[0])[1] if leaders else None


def leaders(answers: Sequence[Answer]) -> dict[int, int]:
    """Map each group that has a leader to the leader's node."""
    groups = sorted({state.group for node in reached(answers) for state in node.groups})
    found = ((group, leader_of(answers, group)) for group in groups)
    return {group: node.node for group, node in found if node is not None}


def read_node(message: paramserver_pb2.NodeStatus) -> NodeReport:
    return read(
        NodeReport,
        message,
        cluster=message.cluster.hex(),
        node_uuid=message.node_uuid.hex(),
        groups=tuple(sorted(map(_group, message.groups), key=lambda group: group.group)),
        counters=dict(message.counters),
        gauges=dict(message.gauges),
        reads=tuple(map(from_message, message.reads)),
    )


def _group(message: paramserver_pb2.GroupState) -> GroupReport:
    members = tuple(read(MemberReport, one, role=ROLES.get(one.role, "unknown")) for one in message.members)
    return read(GroupReport, message, members=members, tables=tuple(map(TableUsage.of, message.tables)))
