"""Tests how status detects and explains a group that has lost its quorum."""

from dataclasses import replace

from paramserver.admin.status import Answer, GroupReport, MemberReport, NodeReport, UnreachableNode
from paramserver.admin.stopped_groups import Stopped, stopped
from paramserver.cli.cluster import status as command
from paramserver.cli.cluster.groups import stops

VOTERS = tuple(MemberReport(number, number, "voter", 0) for number in (1, 2, 3))
STATE = GroupReport(
    group=1,
    replica=1,
    role="follower",
    term=3,
    leader_node=0,
    commit_index=9,
    applied_index=9,
    last_index=9,
    snapshot_index=0,
    flushed_index=9,
    problem="",
    state_bytes=0,
    members=VOTERS,
    configuration_index=1,
)
NODE = NodeReport(1, "h:1", "cafe", "00", 2, "0.1.0", "fsync", (STATE,), (), ())
GONE = UnreachableNode("h:3", "refused", 3)


def node_status(number: int, **changes: object) -> NodeReport:
    """Return a node's status, with these changes to its replica of group 1."""
    state = replace(STATE, replica=number, **changes)  # type: ignore[arg-type]
    return replace(NODE, node=number, address=f"h:{number}", groups=(state,))


def forgetful(*numbers: int) -> tuple[Answer, ...]:
    """Return the statuses of three nodes. The given nodes are forgetful: they may have lost acknowledged entries."""
    return tuple(node_status(number, forgetful=number in numbers) for number in (1, 2, 3))


def test_forgetful_majority_is_reported_with_the_recovery_command() -> None:
    """Two of three voters may have lost entries. Status reports the quorum counts and suggests `wal accept-loss`."""
    responses = forgetful(1, 3)
    (line,) = stops(responses)
    assert line.startswith(
        "! group 1 has stopped: 2 of its 3 voters may have lost acknowledged entries (nodes 1, 3); 2 are needed. "
        "You can resume only by accepting the loss"
    )
    assert "paramserver wal accept-loss --data-dir ITS_DIRECTORY --group 1" in line
    assert line in command.lines(responses)
    (shown,) = command.as_json(responses)["stopped"]
    assert (shown["group"], shown["forgetful"], shown["needed"]) == (1, (1, 3), 2)
    assert stops(responses, 2) == []


def test_faulty_minority_does_not_stop_the_group() -> None:
    assert stopped(forgetful(2)) == ()
    assert stopped((node_status(1), node_status(2), GONE)) == ()
    assert command.as_json(forgetful())["stopped"] == []


def test_advice_is_to_start_unreachable_nodes_first() -> None:
    """The message first suggests starting the missing nodes. It does not suggest `accept-loss` when no voter is
    forgetful.
    """
    responses = (node_status(1, forgetful=True), node_status(2), GONE)
    assert stopped(responses) == (Stopped(group=1, voters=3, needed=2, forgetful=(1,), broken=(), silent=(3,)),)
    (line,) = stops(responses)
    assert "1 of its 3 voters may have lost acknowledged entries (node 1), 1 did not respond (node 3)" in line
    assert "Start node 3 first: a healthy majority resynchronizes the others automatically. If they are lost" in line
    (line,) = stops((node_status(1), GONE))
    assert "2 of its 3 voters did not respond (nodes 2, 3); 2 are needed. Start nodes 2, 3 first" in line
    assert "accept-loss" not in line


def test_failed_removed_or_replaced_replica_does_not_count_for_quorum() -> None:
    """Replicas that have failed, were removed or have a different ID are listed as broken. With one healthy voter of
    three, the group is reported as stopped.
    """
    broken = node_status(2, problem="its term and vote may be lost", members=())
    other = node_status(3, removed=True)
    assert stopped((node_status(1), broken, other)) == (
        Stopped(group=1, voters=3, needed=2, forgetful=(), broken=(2, 3), silent=()),
    )
    elsewhere = replace(node_status(3), groups=(replace(STATE, replica=65_540),))
    assert [group.broken for group in stopped((node_status(1, forgetful=True), node_status(2), elsewhere))] == [(3,)]


def test_group_with_a_leader_is_not_reported_as_stopped() -> None:
    assert stopped((node_status(1, role="leader"), GONE)) == ()


def test_joint_configuration_needs_both_majorities() -> None:
    """Losing the majority of either the incoming or the outgoing voters stops the group. Losing a learner does not."""
    members = (
        MemberReport(1, 1, "voter", 0),
        MemberReport(4, 4, "incoming", 0),
        MemberReport(2, 2, "outgoing", 0),
        MemberReport(5, 5, "learner", 0),
    )
    joint = {"members": members, "joint": True, "configuration_index": 7}

    def responses(*lost: int) -> tuple[Answer, ...]:
        return tuple(node_status(number, forgetful=number in lost, **joint) for number in (1, 2, 4, 5))

    assert stopped(responses(5)) == ()
    assert [(group.forgetful, group.outgoing) for group in stopped(responses(2))] == [((2,), True)]
    assert [(group.forgetful, group.outgoing) for group in stopped(responses(4))] == [((4,), False)]
    assert "1 of its 2 outgoing voters may have" in stops(responses(2))[0]
    # Node 3's older configuration is ignored.
    assert [group.forgetful for group in stopped((node_status(3), *responses(4)))] == [(4,)]


def test_group_stops_if_only_a_diverged_snapshot_covers_an_entry() -> None:
    """Entry 7 exists only in a diverged replica's snapshot, so status suggests starting node 3 or restoring a
    backup. If another reachable replica has the entry, nothing is reported.
    """
    diverged = node_status(2, distrusted="wrong digest", first_index=8)
    (line,) = stops((node_status(1, last_index=6), diverged, GONE))
    assert line.startswith("! group 1 has stopped: its replica on node 2 has diverged")
    assert "Start node 3; if that data is lost, restore a backup" in line
    assert stops((node_status(1, last_index=7), diverged, GONE)) == []
    assert stops((node_status(1, last_index=6), diverged, node_status(3))) == []
