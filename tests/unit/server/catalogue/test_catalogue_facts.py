"""The metadata group records the cluster's id, features and absences, and bounds its node records."""

from dataclasses import replace
from pathlib import Path

from paramserver.server.catalogue.commands import CommandEnvelope, RegisterNode
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.placement import joining, moved
from paramserver.server.catalogue.placement.facts import Absence, Absences, ClusterFacts, Founding, NodeFacts
from paramserver.server.catalogue.placement.records import Reshape
from paramserver.server.catalogue.state import NodeRecord, NodeState
from tests.unit.server.catalogue.logs import after, in_current_format, snapshot_of
from tests.unit.server.catalogue.shape import FakeCluster

STORED = Path(__file__).parents[3] / "compat" / "catalogue-facts.snapshot"
FIRST = NodeRecord(1, "h:1", bytes([1]) * 16)
FACTS = ClusterFacts(Founding(b"f" * 16, 1234), (NodeFacts(1, FIRST.node_uuid, frozenset({"locks", "cut"}), 56),))
ABSENCES = Absences((Absence(1, 7000, 800),))


def test_a_snapshot_keeps_the_facts():
    assert snapshot_of(after(RegisterNode(FIRST), FACTS, ABSENCES)) == in_current_format(STORED)
    machine = CatalogueMachine((1,))
    machine.restore(iter([memoryview(STORED.read_bytes())]))
    assert (machine.placement.facts, machine.placement.absences) == (FACTS, ABSENCES)


def test_facts_change_nothing_that_an_older_replica_also_stores():
    with_facts = after(RegisterNode(FIRST), FACTS, ABSENCES).placement
    assert replace(with_facts, facts=ClusterFacts(), absences=Absences()) == after(RegisterNode(FIRST)).placement


def join(cluster, machine):
    number, reshape = joining.assign(cluster.placement, (1, 2, 3), f"machine-{machine}:7101", machine.to_bytes(16))
    assert reshape is None or cluster.reshape(reshape).ok
    return number


def test_a_repeated_request_to_join_gets_the_same_number():
    cluster = FakeCluster(3)
    assert [join(cluster, machine) for machine in (1, 2, 1, 2)] == [4, 5, 4, 5]


def test_a_new_directory_at_a_members_address_gets_a_new_number():
    cluster = FakeCluster(3)
    former = cluster.placement.nodes[2]
    number, reshape = joining.assign(cluster.placement, (1, 2, 3), former.address, b"n" * 16)
    assert (number, cluster.reshape(reshape).ok) == (4, True)
    assert cluster.placement.nodes[2] == replace(former, address=moved.unknown_address(2))


def test_two_nodes_swap_their_addresses_in_one_command():
    cluster = FakeCluster(3)
    one, two = cluster.placement.nodes[1], cluster.placement.nodes[2]
    told = {1: (one.node_uuid, two.address), 2: (two.node_uuid, one.address)}
    assert cluster.reshape(moved.recording(cluster.placement.nodes, told)).ok
    assert [cluster.placement.nodes[node].address for node in (1, 2)] == [two.address, one.address]


def test_records_stay_bounded_after_a_thousand_replacements():
    cluster, sizes = FakeCluster(3), []
    former = join(cluster, 1)
    for machine in range(2, 1002):
        successor = join(cluster, machine)
        expired = replace(cluster.placement.nodes[former], state=NodeState.REMOVED)
        assert cluster.reshape(Reshape("expires", (expired,))).ok
        cluster.apply(CommandEnvelope(Absences((Absence(successor, 1000),))))
        former = successor
        sizes.append(len(snapshot_of(cluster.machine)))
    assert sorted(cluster.placement.nodes) == [1, 2, 3, 4, 5]
    assert sizes[-1] < 1.1 * sizes[200]


def test_a_new_data_directory_has_the_features_of_the_previous_one_but_not_its_maintenance():
    wiped = replace(FIRST, node_uuid=b"w" * 16)
    assert FACTS.of(wiped) == NodeFacts(1, wiped.node_uuid, frozenset({"locks", "cut"}))
    assert not FACTS.of(replace(wiped, node=2)).features
