"""Queries the status of one node or of all nodes of a cluster.

The results are frozen dataclasses, so callers see no protobuf messages. If a node does not respond, no exception is
raised. Its result is an `UnreachableNode` with the cause.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import field, replace
from functools import partial
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

import grpc

from paramserver.common.errors import ERROR_METADATA_KEY, Reason, Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.net import channels, tls, tls_problems
from paramserver.net.identity import ClusterIdentity, check
from paramserver.net.one_cluster import addresses_of, identity_of, one_cluster
from paramserver.v1 import paramserver_pb2, paramserver_pb2_grpc
from paramserver.wire.messages import read
from paramserver.wire.table_usage import TableUsage

if TYPE_CHECKING:
    from collections.abc import Iterator

ASK_TIMEOUT_S = 2.0
ASK_AT_ONCE_MAX = 16
"""The maximum number of nodes that are queried at the same time."""

LEADER = "leader"
ROLES = {
    paramserver_pb2.MEMBER_ROLE_UNSPECIFIED: "voter",
    paramserver_pb2.VOTER: "voter",
    paramserver_pb2.LEARNER: "learner",
    paramserver_pb2.OUTGOING: "outgoing",
    paramserver_pb2.INCOMING: "incoming",
}

CHANNEL_OPTIONS = (
    ("grpc.use_local_subchannel_pool", 1),  # Do not inherit the reconnection back-off of an earlier query.
    ("grpc.max_receive_message_length", 64 << 20),
)


@dataclass(frozen=True, slots=True)
class BlockSnapshot:
    model: int
    block: int
    version: int
    digest: str


@dataclass(frozen=True, slots=True)
class MemberSnapshot:
    replica: int
    node: int
    role: str
    match_index: int


@dataclass(frozen=True, slots=True)
class LoadSnapshot:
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
class GroupSnapshot:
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
    blocks: tuple[BlockSnapshot, ...] = ()
    first_index: int = 0
    members: tuple[MemberSnapshot, ...] = ()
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
    load: LoadSnapshot = LoadSnapshot()
    serving: bool = False
    """True if the replica leads and has applied all entries that earlier leaders committed."""
    tables: tuple[TableUsage, ...] = ()

    @property
    def leads(self) -> bool:
        return self.role.lower() == LEADER


@dataclass(frozen=True, slots=True)
class RankSnapshot:
    rank: int
    lease_epoch: int
    held: bool
    session: int


@dataclass(frozen=True, slots=True)
class ShardSnapshot:
    group: int
    first_block: int
    blocks: int
    stride: int = 0


@dataclass(frozen=True, slots=True)
class ModelSnapshot:
    model: int
    generation: int
    name: str
    open: bool
    parameters: int
    view: int
    ranks: tuple[RankSnapshot, ...]
    shards: tuple[ShardSnapshot, ...]


@dataclass(frozen=True, slots=True)
class NodeSnapshot:
    node: int
    address: str
    cluster: str
    node_uuid: str
    incarnation: int
    version: str
    durability: str
    groups: tuple[GroupSnapshot, ...]
    models: tuple[ModelSnapshot, ...]
    alarms: tuple[str, ...]
    counters: Mapping[str, int] = field(default_factory=dict)
    gauges: Mapping[str, float] = field(default_factory=dict)
    state: str = "serving"
    disk_full: bool = False
    zone: str = ""
    kernels: str = "numpy"
    protocol: str = "raft"

    def group(self, group: int) -> GroupSnapshot | None:
        return next((one for one in self.groups if one.group == group), None)


@dataclass(frozen=True, slots=True)
class UnreachableNode:
    """A node that did not respond. `node` is 0 if only its address is known."""

    address: str
    cause: str
    node: int = 0


Answer = NodeSnapshot | UnreachableNode


@contextlib.contextmanager
def open_channel(address: str) -> Iterator[grpc.Channel]:
    channel = channels.open_channel(address, CHANNEL_OPTIONS, tls.certificates(tls.from_environment()))
    try:
        yield channel
    finally:
        channel.close()


def ask(
    address: str,
    *,
    blocks: bool = False,
    model: int = 0,
    timeout_s: float = ASK_TIMEOUT_S,
    cluster: ClusterIdentity | None = None,
) -> Answer:
    """Return the status of one node.

    With `blocks`, the status lists the blocks of `model`, or of all models if `model` is 0. The result is an
    `UnreachableNode` after a network error, or if `cluster` is given and the server does not belong to it.
    """
    with open_channel(address) as channel:
        stub: Any = paramserver_pb2_grpc.AdminStub(channel)
        request = paramserver_pb2.StatusRequest(blocks=blocks, model=model)
        metadata = cluster.metadata() if cluster else ()
        try:
            found = stub.Status(request, timeout=timeout_s, metadata=metadata)
            if cluster is not None:  # Servers of an older release do not check the cluster themselves.
                check(cluster, ClusterIdentity(found.cluster), address)
            return _node(found)
        except grpc.RpcError as error:
            return UnreachableNode(address=address, cause=cause_of(error, address))
        except Refusal as refusal:
            return UnreachableNode(address=address, cause=refusal.message)


def ask_all(
    addresses: Sequence[str],
    *,
    blocks: bool = False,
    model: int = 0,
    timeout_s: float = ASK_TIMEOUT_S,
    cluster: ClusterIdentity | None = None,
) -> tuple[Answer, ...]:
    """Query the nodes concurrently, so that their timeouts overlap. Results are in the order of `addresses`."""
    if not addresses:
        return ()
    one = partial(ask, blocks=blocks, model=model, timeout_s=timeout_s, cluster=cluster)
    with ThreadPoolExecutor(min(len(addresses), ASK_AT_ONCE_MAX), "status") as pool:
        return tuple(pool.map(one, addresses))


def cluster_of(
    servers: Iterable[str], *, timeout_s: float = ASK_TIMEOUT_S
) -> paramserver_pb2.ClusterDescription | None:
    """Return one server's description of the cluster, or None if no server responds.

    The servers are queried concurrently, and each response lists the cluster's members. A listed server is known to
    belong to that cluster. So this function stops waiting once a response lists all the servers that have not
    responded. Raises `Refusal` if the servers belong to different clusters.
    """
    answers: dict[str, paramserver_pb2.ClusterDescription] = {}
    waiting = set(servers)
    ended: SimpleQueue[tuple[str, Any]] = SimpleQueue()
    with contextlib.ExitStack() as stack:
        for address in waiting:
            stub: Any = paramserver_pb2_grpc.CatalogueStub(stack.enter_context(open_channel(address)))
            asked = stub.DescribeCluster.future(paramserver_pb2.DescribeClusterRequest(), timeout=timeout_s)
            asked.add_done_callback(lambda call, address=address: ended.put((address, call)))
        while waiting and not any(addresses_of(one) >= waiting for one in answers.values()):
            address, call = ended.get()
            waiting.discard(address)
            if call.code() is grpc.StatusCode.OK:
                answers[address] = call.result()
    return one_cluster(answers) if answers else None


def everybody(addresses: Sequence[str], *, timeout_s: float = ASK_TIMEOUT_S) -> list[str]:
    """Return the given addresses, followed by the addresses of the cluster's other nodes.

    Raises `Refusal` if the servers belong to different clusters.
    """
    described = cluster_of(addresses, timeout_s=timeout_s)
    known = described.nodes if described is not None else ()
    return list(
        dict.fromkeys([*addresses, *(one.address for one in known if one.state != paramserver_pb2.NODE_REMOVED)])
    )


def ask_cluster(
    servers: Sequence[str], *, blocks: bool = False, model: int = 0, timeout_s: float = ASK_TIMEOUT_S
) -> tuple[Answer, ...]:
    """Return the status of every node in the cluster of `servers`.

    A node is reported as unreachable if a server of another cluster now has its address. Raises `Refusal` if `servers`
    belong to different clusters.
    """
    addresses = everybody(servers, timeout_s=timeout_s)
    described = cluster_of(servers, timeout_s=timeout_s)
    cluster = identity_of(described) if described is not None else None
    return named(
        ask_all(addresses, blocks=blocks, model=model, timeout_s=timeout_s, cluster=cluster), timeout_s=timeout_s
    )


def named(answers: Sequence[Answer], *, timeout_s: float = ASK_TIMEOUT_S) -> tuple[Answer, ...]:
    """Fill in the node numbers of unreachable nodes, by looking up their addresses on a node that responded."""
    nodes = reached(answers)
    if not nodes or len(nodes) == len(answers):
        return tuple(answers)
    described = cluster_of([nodes[0].address], timeout_s=timeout_s)
    if described is None:
        return tuple(answers)
    numbers = {one.address: one.node for one in described.nodes}
    return tuple(
        replace(answer, node=numbers.get(answer.address, 0)) if isinstance(answer, UnreachableNode) else answer
        for answer in answers
    )


def reached(answers: Iterable[Answer]) -> tuple[NodeSnapshot, ...]:
    return tuple(answer for answer in answers if isinstance(answer, NodeSnapshot))


def leader_of(answers: Iterable[Answer], group: int) -> NodeSnapshot | None:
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


def block_states(answers: Iterable[Answer], model: int) -> dict[tuple[int, int], dict[int, BlockSnapshot]]:
    """Return the state of each replica of the model's blocks, indexed by (group, block) and then by node."""
    states: dict[tuple[int, int], dict[int, BlockSnapshot]] = {}
    for node in reached(answers):
        for group in node.groups:
            for block in group.blocks:
                if block.model == model:
                    states.setdefault((group.group, block.block), {})[node.node] = block
    return states


def refusal_of(error: Any) -> Refusal:
    """Extract the server's `Refusal` from the gRPC error of a failed call."""
    detail = next((value for key, value in error.trailing_metadata() or () if key == ERROR_METADATA_KEY), None)
    raw = detail if isinstance(detail, bytes) else None
    return Refusal.from_detail(error.code().name, error.details() or "", raw)


def cause_of(error: grpc.RpcError, address: str) -> str:
    """Describe in one readable line why a gRPC call to `address` failed."""
    code = error.code() if isinstance(error, grpc.Call) else None
    details = (error.details() or "") if isinstance(error, grpc.Call) else str(error)
    if code == grpc.StatusCode.DEADLINE_EXCEEDED:
        return "timed out"
    if code == grpc.StatusCode.UNAVAILABLE:
        if "Connection refused" in details:
            return "connection refused: no server is listening"
        if "DNS" in details or "resolution" in details:
            return "no such host"
        if tls_problems.may_explain(details):
            problem = tls_problems.explain(address, tls.certificates(tls.from_environment()))
            if problem:
                return problem
    if isinstance(error, grpc.Call) and (refusal := refusal_of(error)).reason is Reason.WRONG_CLUSTER:
        return refusal.message
    first = details.splitlines()[0] if details else "no details"
    return f"{code.name if code is not None else 'error'}: {first}"


def _node(message: paramserver_pb2.NodeStatus) -> NodeSnapshot:
    return read(
        NodeSnapshot,
        message,
        cluster=message.cluster.hex(),
        node_uuid=message.node_uuid.hex(),
        groups=tuple(sorted(map(_group, message.groups), key=lambda group: group.group)),
        counters=dict(message.counters),
        gauges=dict(message.gauges),
        # Older servers do not report these three fields.
        kernels=message.kernels or "numpy",
        state=message.state or "serving",
        protocol=message.protocol or "raft",
    )


def _group(message: paramserver_pb2.GroupState) -> GroupSnapshot:
    members = tuple(read(MemberSnapshot, one, role=ROLES.get(one.role, "unknown")) for one in message.members)
    return read(GroupSnapshot, message, members=members, tables=tuple(map(TableUsage.of, message.tables)))
