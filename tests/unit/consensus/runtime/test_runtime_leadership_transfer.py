"""Planned leadership transfers, and automatic transfers to the preferred leader (C6 planned-transfer).

Before a transfer, the leader waits for the application to drain, that is, to finish its accepted requests.
"""

import itertools

import pytest

from paramserver.consensus.runtime import RuntimeOptions
from paramserver.consensus.runtime.interface import APPLY_THREAD, Committed, Refused, TransferOutcome, Transferred
from tests.unit.consensus.runtime.cluster import Cluster, Journal, Listener, Node

NO_PREFERENCE = RuntimeOptions(prefer_after_ms=0)


def transfer(node: Node, to: int) -> list[TransferOutcome]:
    outcomes: list[TransferOutcome] = []
    node.handle.transfer(to, outcomes.append)
    return outcomes


def led_by(cluster: Cluster) -> int:
    return cluster.leader().runtime.node


# --- planned transfers ----------------------------------------------------------------------------------------------


def test_transfer_succeeds_and_notifies_listener() -> None:
    """The caller gets Transferred, and the listener is called when the transfer starts and when it ends."""
    cluster = Cluster(options=NO_PREFERENCE)
    first = cluster.leader()
    outcomes = transfer(first, 3)
    cluster.quiet()
    assert outcomes == [Transferred(3, first.handle.leader()[2])]
    assert led_by(cluster) == 3
    assert first.listener.of("handing over") == [("handing over", 3), ("handing over", 0)]


def test_transfer_waits_for_application_to_drain() -> None:
    """The leader still commits a proposal while draining, and transfers leadership once draining is complete."""
    cluster = Cluster(options=NO_PREFERENCE)
    first = cluster.leader()
    first.listener.is_drained = False
    outcomes = transfer(first, 2)
    cluster.run(50)
    assert (outcomes, led_by(cluster)) == ([], 1)
    late = cluster.propose(b"taken before", at=first)
    first.listener.is_drained = True
    cluster.run(20)
    assert isinstance(late[0], Committed)
    assert led_by(cluster) == 2


def test_transfer_proceeds_after_drain_timeout() -> None:
    cluster = Cluster(options=NO_PREFERENCE)
    first = cluster.leader()
    first.listener.is_drained = False
    outcomes = transfer(first, 2)
    cluster.run(110)
    assert isinstance(outcomes[0], Transferred)


def test_transfer_fails_when_quorum_is_lost_while_draining() -> None:
    """Both followers die. The caller gets one rejection, and the listener learns that the transfer ended."""
    cluster = Cluster(options=NO_PREFERENCE)
    first = cluster.leader()
    first.listener.is_drained = False
    outcomes = transfer(first, 2)
    for member in (2, 3):
        cluster.kill(member)
    cluster.run(2000)
    assert [type(outcome) for outcome in outcomes] == [Refused]
    assert first.listener.of("handing over")[-1] == ("handing over", 0)


def test_transfer_fails_when_target_dies_while_draining() -> None:
    """The caller gets one rejection, and the old leader keeps serving."""
    cluster = Cluster(options=NO_PREFERENCE)
    first = cluster.leader()
    first.listener.is_drained = False
    outcomes = transfer(first, 2)
    cluster.kill(2)
    cluster.run(500)
    assert [type(outcome) for outcome in outcomes] == [Refused]
    assert first.handle.ready_to_serve
    assert first.listener.of("handing over")[-1] == ("handing over", 0)
    proposal = cluster.propose(b"after the failed transfer", at=first)
    cluster.run(100)
    assert [type(outcome) for outcome in proposal] == [Committed]


@pytest.mark.parametrize(("to", "reason"), [(9, "not a member"), (2, "not connected")])
def test_invalid_transfer_is_rejected_without_draining(to: int, reason: str) -> None:
    """A transfer to an ineligible replica is rejected with the reason. The leader's listener is never notified of a
    transfer.
    """
    cluster = Cluster(options=NO_PREFERENCE)
    first = cluster.leader()
    cluster.kill(2)
    cluster.tick()
    (outcome,) = transfer(first, to)
    assert isinstance(outcome, Refused)
    assert reason in outcome.reason
    assert first.listener.of("handing over") == []


# --- the preferred leader -------------------------------------------------------------------------------------------


def displaced(options: RuntimeOptions) -> Cluster:
    """Return a cluster in which the preferred leader, node 1, has just restarted and another node leads."""
    cluster = Cluster(options=options)
    cluster.leader()
    cluster.kill(1)
    cluster.run(1500)
    assert led_by(cluster) != 1
    cluster.restart(1)
    return cluster


def test_leadership_returns_to_preferred_node_after_delay() -> None:
    """The restarted preferred node becomes leader only after it has been healthy for `prefer_after_ms`."""
    cluster = displaced(RuntimeOptions(prefer_after_ms=2000))
    cluster.run(1500)
    assert led_by(cluster) != 1
    cluster.run(1000)
    assert led_by(cluster) == 1


@pytest.mark.parametrize("after_ms", [100, 1000])
def test_leadership_returns_only_when_the_preferred_voter_has_applied_its_backlog(after_ms: int) -> None:
    """The preferred node has the complete log, but its apply thread is blocked. It must not lead yet, because it
    could not serve requests.
    """
    cluster = displaced(RuntimeOptions(prefer_after_ms=after_ms))
    cluster.nodes[1].threads.held.add(APPLY_THREAD)
    for _ in range(60):
        cluster.commit(b"step")
        cluster.run(50)
    assert led_by(cluster) != 1
    cluster.nodes[1].threads.held.clear()
    cluster.run(500)
    assert led_by(cluster) == 1


def test_leadership_does_not_return_when_preference_is_disabled() -> None:
    cluster = displaced(NO_PREFERENCE)
    cluster.run(10_000)
    assert led_by(cluster) != 1


def test_leadership_does_not_return_to_avoided_node() -> None:
    """The preferred node becomes leader only after it is removed from the `avoid` list."""
    cluster = displaced(RuntimeOptions(prefer_after_ms=500))
    for node in cluster.nodes.values():
        node.runtime.avoid([1])
    cluster.run(5000)
    assert led_by(cluster) != 1
    for node in cluster.nodes.values():
        node.runtime.avoid([])
    cluster.run(1500)
    assert led_by(cluster) == 1


def test_avoided_leader_transfers_to_first_eligible_node() -> None:
    """With nodes 1 and 2 avoided, node 3 becomes leader. It stays leader when all three are avoided."""
    cluster = Cluster(options=RuntimeOptions(prefer_after_ms=500))
    assert led_by(cluster) == 1
    for node in cluster.nodes.values():
        node.runtime.avoid([1, 2])
    cluster.run(1500)
    assert led_by(cluster) == 3
    for node in cluster.nodes.values():
        node.runtime.avoid([1, 2, 3])
    cluster.run(3000)
    assert led_by(cluster) == 3, "the leader must stay when all nodes are avoided"


def test_restart_of_preferred_node_resets_delay() -> None:
    """The preferred node restarts every 1.6 s, and the delay is 2 s. It becomes leader only once it stays up."""
    cluster = displaced(RuntimeOptions(prefer_after_ms=2000))
    for _ in range(3):
        cluster.run(1500)
        cluster.kill(1)
        cluster.run(100)
        cluster.restart(1)
    assert led_by(cluster) != 1
    cluster.run(2500)
    assert led_by(cluster) == 1


def test_failed_transfers_to_preferred_node_back_off() -> None:
    """The preferred node responds, but its stalled disk keeps it from taking over. The retry intervals grow."""
    cluster = displaced(RuntimeOptions(prefer_after_ms=1000))
    cluster.run(500)
    leader = cluster.leader()
    cluster.nodes[1].handle.storage(stalled=True)
    tries = []
    for now in range(0, 12_000, 10):
        cluster.tick()
        if leader.handle.status().core.transferee and (not tries or now - tries[-1] > 600):
            tries.append(now)
    assert led_by(cluster) == leader.runtime.node
    assert 3 <= len(tries) <= 4
    pauses = [after - before for before, after in itertools.pairwise(tries)]
    assert pauses == sorted(pauses)
    assert pauses[1] > 1.5 * pauses[0]


def test_node_transfers_one_group_at_a_time() -> None:
    """Five groups return to their preferred leader. No node ever drains more than one group at a time."""
    cluster = Cluster(options=RuntimeOptions(prefer_after_ms=1000, drain_ms=300))
    cluster.leader()
    more = add_groups(cluster, 4)
    cluster.kill(1)
    cluster.run(2000)
    cluster.restart(1)
    add_groups(cluster, 4, only=1)
    for node in cluster.nodes.values():
        node.listener.is_drained = False
        for listener in more[node.runtime.node]:
            listener.is_drained = False
    at_once = 0
    for _ in range(1200):
        cluster.tick()
        for node in cluster.nodes.values():
            draining = [group for group in node.runtime.groups.values() if group._admin_requests.handover.draining]
            at_once = max(at_once, len(draining))
    assert at_once == 1
    leaders = {group.leader()[0] for group in cluster.nodes[2].runtime.groups.values()}
    assert leaders == {1}


def add_groups(cluster: Cluster, count: int, only: int = 0) -> dict[int, list[Listener]]:
    listeners: dict[int, list[Listener]] = {}
    for member, node in cluster.nodes.items():
        if only in (0, member):
            for group in range(2, 2 + count):
                listeners.setdefault(member, []).append(Listener())
                node.runtime.add_group(
                    group=group,
                    replica=member,
                    configuration=cluster.configuration,
                    nodes={member: member for member in cluster.members},
                    machine=Journal(),
                    listener=listeners[member][-1],
                )
    return listeners
