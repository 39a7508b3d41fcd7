"""Read-index and leadership-transfer requests to the runtime, each of which gets exactly one outcome."""

from typing import Any

import pytest

from paramserver.consensus.core.interface import Configuration, ReadResult, Role, Status
from paramserver.consensus.runtime import RuntimeOptions
from paramserver.consensus.runtime.group.requests import PendingReads, PendingTransfers
from paramserver.consensus.runtime.interface import Committed, ReadIndex, Refused, Transferred
from tests.unit.consensus.runtime.cluster import Cluster, Node


def read(node: Node) -> list[Any]:
    outcomes: list[Any] = []
    node.handle.read_index(outcomes.append)
    return outcomes


def transfer(node: Node, replica: int) -> list[Any]:
    outcomes: list[Any] = []
    node.handle.transfer(replica, outcomes.append)
    return outcomes


# --- reads ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("reader_role", ["leader", "follower"])
def test_read_waits_until_its_index_is_applied_locally(reader_role: str) -> None:
    """A read on the leader or a follower stays pending while the apply thread is blocked, and then returns index 2."""
    cluster = Cluster()
    leader = cluster.leader()
    node = leader if reader_role == "leader" else cluster.followers()[0]
    node.threads.held.add("apply")
    cluster.propose(b"one", at=leader)
    cluster.run(50)
    outcomes = read(node)
    cluster.run(100)
    assert outcomes == []
    node.threads.held.clear()
    cluster.run(50)
    (response,) = outcomes
    assert isinstance(response, ReadIndex)
    assert response.index == 2
    assert node.machine.commands == [b"one"]
    assert 0 <= response.age_ms <= 150


def test_reads_succeed_on_every_node_of_quiescent_group() -> None:
    cluster = Cluster()
    cluster.until(lambda: all(node.handle.asleep for node in cluster.nodes.values()), ms=10_000)
    outcomes = [read(node) for node in cluster.nodes.values()]
    cluster.run(100)
    assert [type(outcome[0]) for outcome in outcomes] == [ReadIndex] * 3


def test_read_at_partitioned_leader_is_rejected_once() -> None:
    """The read fails with a reason, and gets no second outcome when the partition heals."""
    cluster = Cluster()
    leader = cluster.leader()
    for node in cluster.members:
        if node != leader.runtime.node:
            cluster.network.cut(leader.runtime.node, node)
    outcomes = read(leader)
    cluster.run(1000)
    (rejection,) = outcomes
    assert isinstance(rejection, Refused)
    assert rejection.reason
    cluster.network.heal()
    cluster.run(1000)
    assert len(outcomes) == 1


def test_read_before_first_election_is_rejected_immediately() -> None:
    cluster = Cluster()
    assert [type(outcome) for outcome in read(cluster.nodes[2])] == [Refused]


def test_pending_reads_are_limited_and_completed_on_stop() -> None:
    """With a limit of three, the fourth read is rejected as busy. Stopping the node completes the other three."""
    cluster = Cluster(options=RuntimeOptions(reads_max=3))
    leader = cluster.leader()
    outcomes = [read(leader) for _ in range(4)]
    assert [type(outcome[0]).__name__ if outcome else "" for outcome in outcomes] == ["", "", "", "Refused"]
    assert outcomes[3][0].busy
    leader.runtime.stop()
    assert [len(outcome) for outcome in outcomes] == [1, 1, 1, 1]
    assert [type(outcome) for outcome in read(leader)] == [Refused]


def test_result_for_unknown_read_is_ignored() -> None:
    reads = PendingReads()
    reads.handle_result(ReadResult(5, index=1), applied_index=9, refused=Refused(0, 0))
    assert len(reads) == 0


# --- transfers ------------------------------------------------------------------------------------------------------


def test_transfer_commits_pending_proposals_and_rejects_new_ones() -> None:
    """Twenty earlier proposals commit, and one made during the transfer is rejected as busy. The new leader then
    serves.
    """
    cluster = Cluster()
    leader, target = cluster.leader(), cluster.followers()[1]
    pending = [cluster.propose(b"%d" % number, at=leader) for number in range(20)]
    outcomes = transfer(leader, target.handle.replica)
    during = cluster.propose(b"meanwhile", at=leader)
    assert isinstance(during[0], Refused)
    assert during[0].busy
    cluster.run(50)
    assert outcomes == [Transferred(target.handle.replica, target.handle.leader()[2])]
    assert cluster.leader() is target
    assert all(isinstance(proposal_outcomes[0], Committed) for proposal_outcomes in pending)
    cluster.commit(b"after")
    assert target.machine.commands[-1] == b"after"


def test_duplicate_transfer_requests_share_one_outcome() -> None:
    """Two requests for the same target both succeed. A request for another target is rejected as busy."""
    cluster = Cluster()
    leader, target = cluster.leader(), cluster.followers()[0].handle.replica
    outcomes = [transfer(leader, target), transfer(leader, target)]
    other = transfer(leader, cluster.followers()[1].handle.replica)
    assert isinstance(other[0], Refused)
    assert other[0].busy
    cluster.run(50)
    assert outcomes[0] == outcomes[1]
    assert isinstance(outcomes[0][0], Transferred)


def test_transfer_to_current_leader_succeeds_immediately() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    assert transfer(leader, leader.handle.replica) == [Transferred(leader.handle.replica, leader.handle.leader()[2])]


@pytest.mark.parametrize(("replica", "expected_text"), [(9, "not a member"), (2, "not connected")])
def test_transfer_to_ineligible_replica_is_rejected_with_reason(replica: int, expected_text: str) -> None:
    """A transfer to a replica that cannot take over is rejected immediately with the reason. The leader does not
    change.
    """
    cluster = Cluster()
    leader = cluster.leader()
    cluster.kill(2)
    (rejection,) = transfer(leader, replica)
    assert isinstance(rejection, Refused)
    assert expected_text in rejection.reason
    assert cluster.leader() is leader


def test_follower_rejects_transfer_with_leader_hint() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    (rejection,) = transfer(cluster.followers()[0], 2)
    assert (type(rejection), rejection.leader) == (Refused, leader.handle.replica)


def test_transfer_to_partitioned_target_fails_and_leader_stays() -> None:
    """The link to the target is cut just before a transfer. The transfer fails, and the leader keeps its role and
    can still commit.
    """
    cluster = Cluster()
    leader, target = cluster.leader(), cluster.followers()[0]
    cluster.network.cut(leader.runtime.node, target.runtime.node)
    outcomes = transfer(leader, target.handle.replica)
    cluster.run(600)
    (rejection,) = outcomes
    assert isinstance(rejection, Refused)
    assert "did not take over" in rejection.reason
    assert cluster.leader() is leader
    cluster.network.heal()
    cluster.commit(b"on")


def test_stop_rejects_pending_transfer() -> None:
    cluster = Cluster()
    outcomes = transfer(cluster.leader(), cluster.followers()[0].handle.replica)
    cluster.leader().runtime.stop()
    assert [type(outcome) for outcome in outcomes] == [Refused]


def status(**changes: Any) -> Status:
    values: dict[str, Any] = {
        "role": Role.FOLLOWER,
        "term": 4,
        "leader": 0,
        "vote": 0,
        "first_index": 1,
        "last_index": 1,
        "last_term": 1,
        "flushed_index": 1,
        "commit_index": 1,
        "applied_index": 1,
        "snapshot_index": 0,
        "ready_to_serve": False,
        "configuration": Configuration((1, 2, 3)),
    }
    return Status(**(values | changes))


@pytest.mark.parametrize(
    ("seen", "elapsed", "outcome"),
    [
        (status(leader=2, term=5), 0, Transferred(2, 5)),
        (status(leader=3, term=5), 0, Refused(3, 5, reason="replica 3 became the leader instead")),
        (status(term=5), 999, None),
        (status(term=5), 1000, Refused(0, 5, reason="no new leader is known yet")),
        (status(role=Role.LEADER, leader=1, transferee=2), 300, None),
    ],
    ids=["the target", "another", "nobody yet", "nobody for long", "under way"],
)
def test_transfer_outcome_depends_on_observed_leader(seen: Status, elapsed: int, outcome: Any) -> None:
    """A transfer succeeds if its target leads, and fails if another replica wins or it times out. Otherwise it
    waits.
    """
    outcomes: list[Any] = []
    transfers = PendingTransfers()
    transfers.add(2, 4, outcomes.append)
    transfers.tick(elapsed)
    transfers.update(seen, give_up_ms=1000)
    assert outcomes == ([outcome] if outcome is not None else [])
