"""The cluster's health, which `status`, `health` and the monitoring page share."""

from dataclasses import replace

import pytest

from paramserver.server.catalogue.state import NodeRecord, NodeState
from paramserver.server.observe.health import judge
from paramserver.server.observe.node_status import (
    LoadReport,
    MemberReport,
    PaceReport,
    PeerReport,
    UnreachableNode,
    VerdictReport,
)
from paramserver.server.observe.read_summary import ReadsReport
from paramserver.server.observe.redundancy import groups_needing
from tests.unit.cli.status_helpers import healthy_nodes

FRAGILE = "groups 0 1 may stop if one more server fails: "


def seeing(node, *peers):
    return replace(node, pace=replace(node.pace, peers=peers))


def with_replicas(node, **changes):
    return replace(node, groups=tuple(replace(state, **changes) for state in node.groups))


@pytest.mark.parametrize(("nodes", "voters"), [(1, 1), (2, 1), (2, 2), (3, 3), (4, 3)])
def test_a_redundant_or_deliberately_small_cluster_is_ok(nodes, voters):
    assert judge(healthy_nodes(nodes, voters)).level == "OK"


def test_a_wiped_node_is_reported_once():
    """Both peers reject node 3, and node 3 repeats their rejections."""
    rejection = "node 3 has data directory 00, but is registered with 11: it was wiped or replaced"
    first, second, third = (replace(node, alarms=(rejection,)) for node in healthy_nodes())
    third = replace(third, state="waiting", groups=(), alarms=(f"node 1 rejects this node: {rejection}",))
    (problem,) = [one for one in judge([first, second, third]).problems if "wiped" in one]
    assert "wait for healing, or run paramserver node replace 3 3=" in problem


@pytest.mark.parametrize("voters", [1, 2])
def test_a_cluster_that_grew_to_three_nodes_needs_a_rebalance(voters):
    health = judge(healthy_nodes(3, voters))
    assert health.level == "WARNING"
    assert health.problems == [f"{FRAGILE}only {voters} of 3 replicas; run paramserver rebalance"]


@pytest.mark.parametrize(
    ("peer", "cause"),
    [
        (PeerReport(3, lag_seconds=8, limiting=True), ""),
        (PeerReport(3, lag_seconds=16), "is far behind"),
        (PeerReport(3, lag_seconds=2, left_behind=True), "is far behind"),
        (PeerReport(3, connected=False), "is not connected to the leader"),
    ],
)
def test_only_harmful_lag_is_a_warning(peer, cause):
    """The leader reports on node 3. A group of five voters could lose a server, but is not complete either."""
    leader, second, third = healthy_nodes()
    health = judge([seeing(leader, peer), seeing(second, PeerReport(3)), third])
    assert health.problems == ([f"{FRAGILE}node 3 {cause}"] if cause else [])
    assert health.lag_seconds == {1: 0, 2: 0, 3: peer.lag_seconds if peer.connected else None}
    leader, *others = healthy_nodes(5, 5)
    expected = [f"groups 0 1 cannot count on every voter: node 3 {cause}"] if cause else []
    assert judge([seeing(leader, peer), *others]).problems == expected


@pytest.mark.parametrize("change", [{"replica": 70_000}, {"forgetful": True}, {"distrusted": "wrong"}, None])
def test_a_responding_node_without_an_intact_replica_gives_no_redundancy(change):
    *others, third = healthy_nodes()
    third = with_replicas(third, **change) if change else replace(third, groups=())
    assert judge([*others, third]).problems == [f"{FRAGILE}node 3 has no intact replica"]


def test_a_joint_configuration_needs_redundancy_among_its_old_voters_too():
    leader, second, _, fourth = healthy_nodes(4, 4)
    roles = enumerate(("voter", "voter", "outgoing", "incoming"), 1)
    leader = with_replicas(leader, members=tuple(MemberReport(node, node, role, 9) for node, role in roles))
    assert judge([leader, second, fourth]).problems == [f"{FRAGILE}node 3 does not respond"]


@pytest.mark.parametrize(("commit", "level"), [(500, "OK"), (5000, "WARNING")])
def test_a_voter_whose_lag_in_seconds_is_unknown_is_judged_by_entries(commit, level):
    nodes = healthy_nodes()
    nodes[:2] = [with_replicas(node, commit_index=commit, flushed_index=commit) for node in nodes[:2]]
    assert judge(nodes).level == level


def test_a_group_with_a_leader_is_unavailable_if_it_cannot_commit():
    leader, *others = healthy_nodes()
    assert judge([replace(leader, suspended=(1,)), *others]).summary.endswith("; group 1 cannot commit writes")
    stalled = [replace(node, pace=PaceReport(disk_stalled=True)) for node in others]
    assert judge([leader, *stalled]).level == "UNAVAILABLE"
    silent = [UnreachableNode(f"h:{node}", "timed out", node) for node in (2, 3)]
    assert judge([leader, *silent]).level == "WARNING", "only the caller is cut off"
    assert judge([seeing(leader, PeerReport(2, False), PeerReport(3, False)), *silent]).level == "UNAVAILABLE"


@pytest.mark.parametrize(
    ("peer", "pace", "expected"),
    [
        ({}, {"disk_busy": 0.6, "verdict": VerdictReport("slower", "slow disk")}, "the disk of node 3 (60% busy)"),
        (
            {},
            {"disk_busy": 1, "cpu_waiting": 0.9, "verdict": VerdictReport("slower", "cpu")},
            "the CPU of node 3 (throttled or overloaded 90% of the time)",
        ),
        ({}, {"disk_busy": 1, "cpu_waiting": 0.8}, "the CPU of node 3 (throttled or overloaded 80% of the time)"),
        ({}, {"cpu_cores": 1.6}, "the CPU of node 3 (1.6 cores)"),
        ({"limiting": True}, {"verdict": VerdictReport("slower")}, "node 3; the cause is unknown"),
        ({"limiting": True}, {"verdict": VerdictReport("catching up")}, "node 3, which is catching up"),
        ({"limiting": True}, {"disk_busy": 0.6}, "node 3; the cause is unknown"),
        ({"left_behind": True}, {"disk_busy": 1}, "the disk of node 2 (70% busy)"),
        ({}, {"disk_busy": 1}, "the disk of node 3 (100% busy)"),
    ],
)
def test_the_bottleneck_is_named_while_workers_are_connected(peer, pace, expected):
    leader, second, third = healthy_nodes()
    leader = seeing(leader, PeerReport(3, **peer))
    others = replace(second, pace=PaceReport(disk_busy=0.7)), replace(third, pace=PaceReport(**pace))
    assert judge([leader, *others]).bottleneck == ""
    training = replace(leader, gauges={"push_streams": 1})
    assert judge([training, *others]).bottleneck == f"training is limited by {expected}"


def test_a_node_limits_training_until_every_leader_has_left_it_behind():
    leader, second, third = (replace(node, gauges={"push_streams": 1}) for node in healthy_nodes())
    nodes = seeing(leader, PeerReport(3, left_behind=True)), seeing(second, PeerReport(3, limiting=True)), third
    assert "limited by node 3" in judge(nodes).bottleneck


@pytest.mark.parametrize(
    ("state", "cause"),
    [
        ("fit", ""),
        ("slower", ""),
        ("following", ""),
        ("unknown", "has not been measured yet"),
        ("catching up", "is far behind"),
        ("unfit", "is unfit"),
        ("a state of a later release", "has not been measured yet"),
    ],
)
def test_only_a_node_that_keeps_up_gives_redundancy(state, cause):
    *others, third = healthy_nodes()
    nodes = [*others, replace(third, pace=PaceReport(verdict=VerdictReport(state)))]
    assert judge(nodes).problems == ([f"{FRAGILE}node 3 {cause}"] if cause else [])
    assert groups_needing(nodes, [2], {}) == ([0, 1] if cause else [])


def test_an_empty_node_does_not_allow_stopping_another():
    """The leaders remember its lost replicas as caught up."""
    *others, third = healthy_nodes()
    assert groups_needing([*others, replace(third, groups=(), state="waiting")], [1], {}) == [0, 1]


def test_the_leader_is_needed_while_its_followers_cannot_hear_each_other():
    leader, second, third = healthy_nodes()
    nodes = [leader, seeing(second, PeerReport(3, connected=False)), third]
    assert judge(nodes).problems == [f"{FRAGILE}node 2 is not connected to node 3"]
    assert [groups_needing(nodes, [node], {}) for node in (1, 2, 3)] == [[0, 1], [], []]


@pytest.mark.parametrize("state", ["unfit", "fit", "silent"])
def test_peers_name_the_fault_of_a_node_that_is_too_slow_to_respond(state):
    leader, second, _ = healthy_nodes()
    peer = PeerReport(3, verdict=VerdictReport(state, "cpu", 20))
    problem = judge([seeing(leader, peer), second, UnreachableNode("h:3", "timed out", 3)]).problems[-1]
    assert problem.startswith("no response from h:3: timed out")
    assert problem.endswith("its CPU is throttled or overloaded") == (state == "unfit")


def test_a_silent_node_without_replicas_is_no_problem():
    """Node 4 is no member of any group, as after healing. Node 3 still is."""
    first, second, _, _ = healthy_nodes(4, 3)
    silent = [UnreachableNode(address=f"h:{node}", cause="timed out", node=node) for node in (3, 4)]
    (problem,) = (one for one in judge([first, second, *silent]).problems if one.startswith("no response"))
    assert "h:3" in problem
    assert not judge([*healthy_nodes(4, 3)[:3], silent[1]]).problems


def test_a_silent_address_of_no_known_node_is_a_problem_only_while_a_member_is_missing():
    """A list of servers or a DNS name may still have the address of a removed node."""
    former = UnreachableNode(address="h:9", cause="refused")
    assert not judge([*healthy_nodes(), former]).problems
    assert judge([*healthy_nodes()[:2], former]).problems[-1] == "no response from h:9: refused"


def records(count, **changes_of_node_3):
    found = {node: NodeRecord(node, f"h:{node}", b"\0") for node in range(1, count + 1)}
    return found | {3: replace(found[3], **changes_of_node_3)}


@pytest.mark.parametrize("size", [2, 3])
def test_a_waiting_successor_is_no_voter(size):
    """No alarm reports it yet, and it leaves fewer than three serving nodes."""
    *others, last = healthy_nodes(size, size)
    waiting = replace(last, state="waiting", groups=(), node_uuid="ff")
    for known in (None, records(3)):
        assert judge([*others, waiting], (), known).problems == [f"{FRAGILE}node {size} has no intact replica"]


@pytest.mark.parametrize(
    ("record", "cause"),
    [
        ({}, ""),
        ({"state": NodeState.NO_LEADERS}, ""),
        ({"node_uuid": b"another"}, "has no intact replica"),
        ({"node_uuid": b""}, "is not recorded yet"),
        ({"state": NodeState.DRAINING}, "is draining"),
    ],
)
def test_a_voter_counts_only_with_its_recorded_directory_and_if_it_stays(record, cause):
    assert judge(healthy_nodes(), (), records(3, **record)).problems == ([f"{FRAGILE}node 3 {cause}"] if cause else [])


def test_a_successor_with_a_new_number_does_not_hide_the_node_whose_address_it_has():
    first, second, _, fourth = healthy_nodes(4, 3)
    found = judge([first, second, replace(fourth, address="h:3")], (), records(4))
    assert found.problems == [f"{FRAGILE}node 3 does not respond"]


def test_a_deposed_leader_does_not_pass():
    *others, third = healthy_nodes()
    assert judge([*others, with_replicas(third, term=4)]).level == "WARNING"


def test_dead_spares_and_drained_nodes_do_not_ask_for_more_replicas_or_zones():
    first, _, third = healthy_nodes(3, 1)
    dead = UnreachableNode("h:2", "timed out", 2)
    assert judge([first, dead, third], (), records(3)).level == "OK"
    *voters, drained = (replace(node, zone="ab"[node.node > 3]) for node in healthy_nodes(4, 3))
    known = records(4) | {4: NodeRecord(4, "h:4", b"\0", NodeState.DRAINING)}
    assert judge([*voters, drained], (), records(4)).level == "WARNING"
    assert judge([*voters, drained], (), known).level == "OK"


@pytest.mark.parametrize(
    ("verdict", "commit", "cause"),
    [("catching up", 20, ""), ("unknown", 20, ""), ("catching up", 5000, "is far behind"), ("unfit", 20, "is unfit")],
)
def test_a_node_that_receives_a_replica_is_judged_by_each_of_its_voters(verdict, commit, cause):
    """Node 3 is a learner of group 1, which makes it lag as a whole."""
    leader, second, third = healthy_nodes()
    learner = replace(third.groups[0], group=1, replica=70_000, members=(MemberReport(70_000, 3, "learner", 0),))
    third = replace(third, groups=(third.groups[0], learner), pace=PaceReport(verdict=VerdictReport(verdict)))
    leader = seeing(with_replicas(leader, commit_index=commit), PeerReport(3, lag_seconds=60))
    second = with_replicas(second, flushed_index=commit)
    about_group_0 = [one for one in judge([leader, second, third]).problems if " 0 " in one]
    assert [one.rpartition("node 3 ")[2] for one in about_group_0] == [cause] * bool(cause)


def test_the_summary_counts_no_stale_address_or_dead_spare():
    silent = [UnreachableNode("old:1", "refused"), UnreachableNode("spare:1", "refused", 4)]
    assert judge([*healthy_nodes(), *silent]).summary.startswith("3 of 3 nodes respond")


def test_idle_workers_do_not_make_the_readers_bottleneck_that_of_training():
    leader, second, third = healthy_nodes()
    reads = (ReadsReport("m", "lookup", "linearizable", 10.0, ((0.001, 5),), (), 0),)
    leader = replace(leader, gauges={"push_streams": 1}, reads=reads, pace=PaceReport(cpu_cores=1.5))
    assert judge([leader, second, third]).bottleneck == "reads are limited by the CPU of node 1 (1.5 cores)"
    pushed_to = with_replicas(leader, load=LoadReport(pushes_per_s=1.0))
    assert judge([pushed_to, second, third]).bottleneck.startswith("training is limited by")


@pytest.mark.parametrize(
    ("voters", "behind", "survived", "problem"),
    [
        (5, (), 2, ""),
        (5, (3,), 1, "cannot count on every voter"),
        (5, (3, 4), 0, "may stop if one more server fails"),
        (4, (), 1, "cannot survive 2 failures: only 4 of 5 replicas"),
        (3, (), 1, "cannot survive 2 failures: only 3 of 5 replicas"),
    ],
)
def test_health_counts_the_failures_that_five_replicas_still_survive(voters, behind, survived, problem):
    leader, *others = (replace(node, replicas=5) for node in healthy_nodes(5, voters))
    health = judge([seeing(leader, *(PeerReport(node, lag_seconds=16) for node in behind)), *others])
    assert (health.replicas, health.failures_survived) == (5, survived)
    assert problem in health.problems[0] if problem else not health.problems
