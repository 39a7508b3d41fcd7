"""Queries the status of one node or of all nodes of a cluster.

The results are frozen dataclasses, so callers see no protobuf messages. If a node does not respond, no exception is
raised. Its result is an `UnreachableNode` with the cause.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

import grpc

from paramserver.common import rehearsal
from paramserver.common.errors import ERROR_METADATA_KEY, Reason, Refusal
from paramserver.net import channels, hosts, tls, tls_problems
from paramserver.net.identity import ClusterIdentity
from paramserver.net.one_cluster import Search, identity_of, stated_name
from paramserver.server.observe.node_status import (  # noqa: F401 (callers import the results from this module)
    ROLES,
    Answer,
    BlockReport,
    GroupReport,
    LoadReport,
    MemberReport,
    ModelReport,
    NodeReport,
    RankReport,
    ShardReport,
    UnreachableNode,
    leader_of,
    leaders,
    reached,
    read_node,
)
from paramserver.v1 import paramserver_pb2, paramserver_pb2_grpc

if TYPE_CHECKING:
    from collections.abc import Iterator

ASK_TIMEOUT_S = 2.0
ASK_AT_ONCE_MAX = 16
"""The maximum number of nodes that are queried at the same time."""

CHANNEL_OPTIONS = (
    ("grpc.use_local_subchannel_pool", 1),  # Do not inherit the reconnection back-off of an earlier query.
    ("grpc.max_receive_message_length", 64 << 20),
)


@contextlib.contextmanager
def open_channel(address: str) -> Iterator[grpc.Channel]:
    channel = channels.open_channel(hosts.resolved(address), CHANNEL_OPTIONS, tls.certificates(tls.from_environment()))
    try:
        yield channel
    finally:
        channel.close()


def ask(
    address: str,
    *,
    blocks: bool = False,
    model: int = 0,
    jobs: paramserver_pb2.JobsRequest | None = None,
    timeout_s: float = ASK_TIMEOUT_S,
    cluster: ClusterIdentity | None = None,
) -> Answer:
    """Return the status of one node.

    With `blocks`, the status lists the blocks of `model`, or of all models if `model` is 0. The result is an
    `UnreachableNode` after a network error, or if `cluster` is given and the server does not belong to it.
    """
    if hosts.is_overdue(address):
        return UnreachableNode(address, hosts.dns_problem(address))
    with open_channel(address) as channel:
        stub: Any = paramserver_pb2_grpc.AdminStub(channel)
        request = paramserver_pb2.StatusRequest(blocks=blocks, model=model, jobs=jobs)
        metadata = cluster.metadata() if cluster else ()
        try:
            return read_node(stub.Status(request, timeout=timeout_s, metadata=metadata))
        except grpc.RpcError as error:
            return unreachable(error, address)


def ask_all(
    addresses: Sequence[str],
    *,
    blocks: bool = False,
    model: int = 0,
    jobs: paramserver_pb2.JobsRequest | None = None,
    timeout_s: float = ASK_TIMEOUT_S,
    cluster: ClusterIdentity | None = None,
) -> tuple[Answer, ...]:
    """Query the nodes concurrently, so that their timeouts overlap. Results are in the order of `addresses`."""
    if not addresses:
        return ()
    one = partial(ask, blocks=blocks, model=model, jobs=jobs, timeout_s=timeout_s, cluster=cluster)
    with ThreadPoolExecutor(min(len(addresses), ASK_AT_ONCE_MAX), "status") as pool:
        return tuple(pool.map(one, addresses))


def cluster_of(
    servers: Iterable[str], *, timeout_s: float = ASK_TIMEOUT_S, name: str | None = None
) -> paramserver_pb2.ClusterDescription | None:
    """Return the description of the servers' cluster, or None if no server responds.

    `name` is the name that the cluster must have, by default the one in the environment. Raises `Refusal` if the
    servers belong to different clusters, or none has that name.
    """
    found_hosts = [host for host in hosts.expanded(list(servers)) if not hosts.is_overdue(host)]
    search = Search(found_hosts, name=stated_name() if name is None else name)
    ended: SimpleQueue[tuple[str, Any]] = SimpleQueue()
    with contextlib.ExitStack() as stack:
        for address in search.hosts:
            stub: Any = paramserver_pb2_grpc.CatalogueStub(stack.enter_context(open_channel(address)))
            asked = stub.DescribeCluster.future(paramserver_pb2.DescribeClusterRequest(), timeout=timeout_s)
            asked.add_done_callback(lambda call, address=address: ended.put((address, call)))
        while not search.is_settled:
            address, call = ended.get()
            search.add(address, call.result() if call.code() is grpc.StatusCode.OK else None)
    found = search.result()
    if found is not None and (rejection := rehearsal.other_cluster(found.cluster, search.hosts_of(found))):
        raise Refusal(Reason.INVALID, rejection[0], hint=rejection[1])
    return found


def everybody(addresses: Sequence[str], *, timeout_s: float = ASK_TIMEOUT_S) -> list[str]:
    """Return the given addresses, followed by the addresses of the cluster's other nodes.

    Raises `Refusal` if the servers belong to different clusters.
    """
    return _with_members(addresses, cluster_of(addresses, timeout_s=timeout_s))


def _with_members(addresses: Sequence[str], described: paramserver_pb2.ClusterDescription | None) -> list[str]:
    """Once the cluster is known, its members take the place of a name's hosts, which may be stale or listed twice."""
    given = hosts.expanded(addresses)
    if described is None:
        return given
    members = (one.address for one in described.nodes if one.state != paramserver_pb2.NODE_REMOVED)
    return list(dict.fromkeys([*(one for one in given if not isinstance(one, hosts.Host)), *members]))


def ask_cluster(
    servers: Sequence[str],
    *,
    blocks: bool = False,
    model: int = 0,
    jobs: paramserver_pb2.JobsRequest | None = None,
    timeout_s: float = ASK_TIMEOUT_S,
) -> tuple[Answer, ...]:
    """Return the status of every node in the cluster of `servers`.

    A node is reported as unreachable if a server of another cluster now has its address. Raises `Refusal` if `servers`
    belong to different clusters.
    """
    described = cluster_of(servers, timeout_s=timeout_s)
    addresses = _with_members(servers, described)
    cluster = identity_of(described) if described is not None else None
    answers = ask_all(addresses, blocks=blocks, model=model, jobs=jobs, timeout_s=timeout_s, cluster=cluster)
    # A DNS name for the whole cluster leads to a node that also responds at its own address.
    distinct = {(one.node, one.node_uuid) if isinstance(one, NodeReport) else one.address: one for one in answers}
    return named(tuple(distinct.values()), timeout_s=timeout_s)


def named(answers: Sequence[Answer], *, timeout_s: float = ASK_TIMEOUT_S) -> tuple[Answer, ...]:
    """Fill in the node numbers of unreachable nodes, by looking up their addresses on a node that responded."""
    nodes = reached(answers)
    if not nodes or len(nodes) == len(answers):
        return tuple(answers)
    described = cluster_of([nodes[0].address], timeout_s=timeout_s, name="")
    if described is None:
        return tuple(answers)
    numbers = {one.address: one.node for one in described.nodes}
    return tuple(
        replace(answer, node=numbers.get(answer.address, 0)) if isinstance(answer, UnreachableNode) else answer
        for answer in answers
    )


def block_states(answers: Iterable[Answer], model: int) -> dict[tuple[int, int], dict[int, BlockReport]]:
    """Return the state of each replica of the model's blocks, indexed by (group, block) and then by node."""
    states: dict[tuple[int, int], dict[int, BlockReport]] = {}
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


def unreachable(error: grpc.RpcError, address: str) -> UnreachableNode:
    """Describe why a gRPC call to `address` failed. The cause is one readable line."""
    if not isinstance(error, grpc.Call):
        return UnreachableNode(address, f"error: {_first_line(str(error))}")
    refusal, details = refusal_of(error), error.details() or ""
    node = partial(UnreachableNode, address, code=refusal.code, condition=refusal.condition)
    if refusal.code == "DEADLINE_EXCEEDED":
        return node(hosts.dns_problem(address) or "timed out")
    if refusal.code == "UNAVAILABLE":
        if "Connection refused" in details:
            return node("connection refused: no server is listening")
        if "DNS" in details or "resolution" in details:
            return node(hosts.dns_problem(address) or "no such host in DNS")
        if tls_problems.may_explain(details):
            problem = tls_problems.diagnose(address, tls.certificates(tls.from_environment()))
            if problem is not None:
                return node(problem.message, condition=problem.condition)
    if refusal.reason is Reason.WRONG_CLUSTER:
        return node(refusal.message)
    return node(f"{refusal.code}: {_first_line(details)}")


def _first_line(details: str) -> str:
    return details.splitlines()[0] if details else "no details"
