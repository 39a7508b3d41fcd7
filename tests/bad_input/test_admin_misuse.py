"""Unsafe or invalid admin requests are rejected and change nothing.

An unsafe request fails with FAILED_PRECONDITION and an explanation of the quorum. The command line then exits with 3
and prints one line for the cause and one for a hint.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import Configuration, Home
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.net.channels import open_channel
from paramserver.server.catalogue.placement.administration import (
    AddNode,
    Administration,
    AdminRequest,
    CancelMove,
    DrainNode,
    MoveReplica,
    RemoveNode,
    ReplaceNode,
    TransferTo,
)
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as services
from tests.process.small import SMALL
from tests.unit import skipping
from tests.unit.server.catalogue.shape import FakeCluster

PRECONDITION = "FAILED_PRECONDITION"

# --- The admin service's rules, on a mock cluster


def healthy() -> FakeCluster:
    return FakeCluster(3)


def one_node() -> FakeCluster:
    return FakeCluster(1)


def third_is_dead() -> FakeCluster:
    cluster = FakeCluster(3)
    cluster.down = {3}
    return cluster


def majority_of_a_group_is_dead() -> FakeCluster:
    """Two of five nodes are down. Group 0 keeps three of five voters, but group 2 keeps only one of three."""
    cluster = FakeCluster(5)
    cluster.down = {3, 4}
    return cluster


def learner_on_a_fourth() -> FakeCluster:
    cluster = with_a_spare()
    group = cluster.groups[1]
    home = Home(70_000, 4, cluster.folders[4], "h:4")
    group.configuration = Configuration(group.configuration.voters, (70_000,), (), (home,), 70_001)
    return cluster


def with_a_spare() -> FakeCluster:
    cluster = FakeCluster(3)
    admin = administration(cluster)
    plan = asyncio.run(plan_of(admin, cluster.start(4).node, cluster))
    assert plan.reshape is not None
    assert cluster.reshape(plan.reshape).ok
    return cluster


async def plan_of(admin: Administration, node: int, cluster: FakeCluster) -> Any:
    return await admin.decide(AddNode(node, cluster.addresses[node]))


def one_is_being_drained() -> FakeCluster:
    cluster = with_a_spare()
    plan = asyncio.run(administration(cluster).decide(DrainNode(1)))
    assert plan.reshape is not None
    assert cluster.reshape(plan.reshape).ok
    return cluster


def one_was_drained() -> FakeCluster:
    cluster = one_is_being_drained()

    async def finish_moves() -> None:
        mover = cluster.mover()
        mover.poke()
        for _ in range(20_000):
            if cluster.quiet():
                break
            await asyncio.sleep(0.001)
        mover.end()

    skipping.run(asyncio.wait_for(finish_moves(), 20))
    return cluster


def administration(cluster: FakeCluster) -> Administration:
    return Administration(cluster.machine, cluster, cluster.mover(), b"c")


@pytest.mark.parametrize(
    ("make", "admin_request", "phrases"),
    [
        (one_node, RemoveNode(1), ("group 0 has 1 voter on node 1 and needs 1", "node 1 is its last voter")),
        (one_node, DrainNode(1), ("has 1 voter on node 1 and needs 1", "it is the last voter", "leaves 0 nodes")),
        (healthy, RemoveNode(2), ("has 3 voters", "needs 2; up: ", "without node 2 that leaves 2")),
        (third_is_dead, RemoveNode(2), ("needs 2; up: 1", "without node 2 that leaves 1")),
        (healthy, DrainNode(3), ("needs 2; up: 1, 2, 3", "leaves 2 nodes for 3 replicas", "add a node first")),
        (third_is_dead, DrainNode(2), ("up: 1, 2;", "leaves 1 node for 3 replicas (node 3 not responding)")),
        (one_was_drained, DrainNode(2), ("needs 2; up: ", "leaves 2 nodes for 3 replicas")),
        (third_is_dead, TransferTo(1, 3), ("node 3 does not respond", "needs 2; up: 1, 2")),
        (learner_on_a_fourth, TransferTo(1, 4), ("node 4 holds a learner of group 1", "only voters lead", "needs 2")),
        (healthy, MoveReplica(1, 1, 2), ("node 2 already holds a replica of group 1", "nodes 1, 2, 3")),
        (healthy, ReplaceNode(3, 2), ("node 2 already holds a replica of group 0", "needs 2; up: 1, 2, 3")),
        (majority_of_a_group_is_dead, MoveReplica(2, 3, 1), ("up: 2", "1 of 3 cannot commit a change of members")),
        (majority_of_a_group_is_dead, DrainNode(2), ("up: 1, 2, 5;", "leaves 2 nodes for 5 replicas")),
        (one_is_being_drained, DrainNode(2), ("leaves 2 nodes for 3 replicas (node 1 draining)",)),
        (one_is_being_drained, MoveReplica(1, 3, 4), ("group 1 is already being moved, to node 4",)),
        (one_is_being_drained, DrainNode(4), ("leaves 2 nodes for 3 replicas (node 1 draining)",)),
        # A replica that is moving to the node would stay there, so the replacement would never finish (seed 840271).
        (one_is_being_drained, ReplaceNode(4, 2), ("group 0 is already being moved, to node 4",)),
    ],
)
def test_unsafe_request_is_rejected_with_quorum_explanation(
    make: Callable[[], FakeCluster], admin_request: AdminRequest, phrases: tuple[str, ...]
) -> None:
    """Each request is unsafe or impossible in the cluster's state. The error explains why, and the placement does
    not change.
    """
    cluster = make()
    before = cluster.placement
    with pytest.raises(Refusal) as caught:
        asyncio.run(administration(cluster).decide(admin_request))
    assert caught.value.code == PRECONDITION
    for phrase in phrases:
        assert phrase in caught.value.message, caught.value.message
    assert cluster.placement == before


@pytest.mark.parametrize(
    ("admin_request", "pattern"),
    [
        (RemoveNode(9), "node 9 does not exist; known nodes: 1, 2, 3"),
        (DrainNode(9), "known nodes: 1, 2, 3"),
        (ReplaceNode(3, 9), "node 9 does not exist"),
        (TransferTo(1, 9), "known nodes: 1, 2, 3"),
        (TransferTo(9, 1), "group 9 does not exist"),
        (MoveReplica(9, 1, 2), "group 9 does not exist"),
        (CancelMove(1), "no replica of group 1 is being moved"),
    ],
)
def test_unknown_node_group_or_move_is_not_found(admin_request: AdminRequest, pattern: str) -> None:
    with pytest.raises(Refusal, match=pattern) as caught:
        asyncio.run(administration(healthy()).decide(admin_request))
    assert caught.value.code == "NOT_FOUND"


def test_request_for_current_state_is_a_no_op() -> None:
    """A request that is already satisfied, such as adding an existing node, produces an empty plan."""
    cluster = healthy()
    admin = administration(cluster)
    for admin_request in (TransferTo(1, 1), AddNode(1, "h:1"), ReplaceNode(3, 3, "h:3"), DrainNode(2, undo=True)):
        plan = asyncio.run(admin.decide(admin_request))
        assert plan.reshape is None
        assert plan.transfers == ()
        assert plan.steps[0].startswith("nothing: ")


# --- The same rules on running servers


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes, of which the third is down."""
    # Long timeouts keep the leaders in place during a stall, because each test looks up the leader only once.
    options = ServerOptions(flags=(*SMALL.flags, "--election-timeout-ms", "3000", "--prefer-after-ms", "600000"))
    with Cluster(folder=tmp_path_factory.mktemp("misuse"), options=options) as running:
        running.await_leaders(range(4))
        running.kill(3)
        running.await_leaders(range(4))
        yield running


@pytest.fixture
def stub(cluster: Cluster) -> Iterator[Any]:
    with open_channel(cluster.addresses[cluster.leader_of(0)]) as channel:
        yield services.AdminStub(channel)


@pytest.mark.parametrize(
    ("admin_request", "message"),
    [
        (
            pb.ReshapeRequest(transfer=pb.TransferTo(group=1, to_node=3)),
            "node 3 does not respond: group 1 has 3 voters",
        ),
        (pb.ReshapeRequest(drain=pb.DrainNode(node=1)), "leaves 1 node for 3 replicas (node 3 not responding)"),
        (pb.ReshapeRequest(remove=pb.RemoveNode(node=1)), "without node 1 that leaves 1"),
    ],
    ids=["transfer to a dead node", "drain", "remove"],
)
def test_running_servers_reject_unsafe_request(stub: Any, admin_request: pb.ReshapeRequest, message: str) -> None:
    """With node 3 down, dry runs of a transfer to it and of draining or removing node 1 all fail."""
    before = stub.Members(pb.MembersRequest(), timeout=30)
    admin_request.dry_run = True
    with pytest.raises(grpc.RpcError) as caught:
        stub.Reshape(admin_request, timeout=30)
    assert caught.value.code() is grpc.StatusCode.FAILED_PRECONDITION
    assert message in caught.value.details()
    assert "needs 2; up: " in caught.value.details()
    after = stub.Members(pb.MembersRequest(), timeout=30)
    assert (after.directory, list(after.moves), list(after.nodes)) == (before.directory, [], list(before.nodes))


@pytest.mark.parametrize(
    ("admin_request", "code", "field"),
    [
        (pb.ReshapeRequest(), "INVALID_ARGUMENT", "kind"),
        (pb.ReshapeRequest(add=pb.AddNode(node=4, address="nowhere")), "INVALID_ARGUMENT", "add.address"),
        (pb.ReshapeRequest(add=pb.AddNode(node=0, address="127.0.0.1:1")), "INVALID_ARGUMENT", "node"),
        (pb.ReshapeRequest(add=pb.AddNode(node=4, address="127.0.0.1:1")), PRECONDITION, "no server responds"),
        (pb.ReshapeRequest(replace=pb.ReplaceNode(node=3, by=3)), "INVALID_ARGUMENT", "replace.address"),
        (pb.ReshapeRequest(move=pb.MoveReplica(group=1, from_node=2, to_node=2)), "INVALID_ARGUMENT", "move.to_node"),
        (pb.ReshapeRequest(remove=pb.RemoveNode(node=2**32 - 1)), "NOT_FOUND", "known nodes: 1, 2, 3"),
    ],
    ids=["no wish", "no address", "node 0", "nobody there", "no folder", "to itself", "unknown"],
)
def test_invalid_reshape_request_is_rejected(
    stub: Any, admin_request: pb.ReshapeRequest, code: str, field: str
) -> None:
    """A request with a missing or impossible field fails with the expected status code and names the problem."""
    admin_request.dry_run = True
    with pytest.raises(grpc.RpcError) as caught:
        stub.Reshape(admin_request, timeout=30)
    assert (caught.value.code().name, field in caught.value.details()) == (code, True), caught.value.details()


def test_reshape_request_without_session_is_rejected(stub: Any) -> None:
    with pytest.raises(grpc.RpcError) as caught:
        stub.Reshape(pb.ReshapeRequest(remove=pb.RemoveNode(node=3)), timeout=30)
    assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert "secret" in caught.value.details()


def test_cli_prints_cause_and_hint_for_rejected_request(cluster: Cluster) -> None:
    """A transfer to a dead node exits with 3 and prints two lines. Removing an unknown node exits with 2."""
    result = cluster.command("group", "transfer", "1", "--to", "3")
    assert result.returncode == 3
    assert result.stdout == ""
    cause, hint = result.stderr.splitlines()
    assert "needs 2; up: " in cause
    assert hint.startswith("hint: ")
    unknown = cluster.command("node", "remove", "9")
    assert (unknown.returncode, "known nodes: 1, 2, 3" in unknown.stderr) == (2, True)
