"""Groups, healing, drains and rebalances follow the recorded number of replicas (I17 one-replica-count)."""

import asyncio
from pathlib import Path

import pytest

from paramserver.common.errors import Refusal
from paramserver.server.catalogue import snapshots
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.placement.administration import Administration, DrainNode
from paramserver.server.catalogue.placement.rebalancing import Rebalance
from paramserver.server.catalogue.placement.replica_count import SetReplicas, command
from tests.unit import skipping
from tests.unit.server.catalogue.healing_helpers import cluster_of, committer, leading
from tests.unit.server.catalogue.logs import snapshot_of
from tests.unit.server.catalogue.operator_requests import GB, create, dense, finish, rejected

STORED = Path(__file__).parents[3] / "compat" / "catalogue-8-replicas.snapshot"


def settle(cluster, admin, replicas=0, heal_after_s=0):
    """Set the number, if one is given, and let the healer work. Return its report."""
    lines = []

    async def scenario():
        with leading(cluster, admin, heal_after_s) as healer:
            if replicas:
                await admin.execute(SetReplicas(replicas), committer(cluster, healer))
            await asyncio.sleep(4 * heal_after_s + 60)
            lines.extend(healer.lines())

    skipping.run(scenario())
    cluster.check()
    return lines


def again(cluster):
    """Return the administration of a new term."""
    return Administration(cluster.machine, cluster, cluster.mover(), b"c")


def with_five(spares, zones=""):
    cluster, admin = cluster_of(3, spares)
    cluster.zones = dict(enumerate(zones, start=1))
    assert not settle(cluster, admin, 5)
    return cluster


def places(cluster):
    return [cluster.nodes_of(group) for group in cluster.groups]


@pytest.mark.parametrize("heal_after_s", [0, 45])
def test_all_groups_grow_and_shrink_and_free_their_former_replicas(heal_after_s):
    cluster, _ = cluster_of(3, (4, 5, 6))
    for replicas in (5, 3, 5):
        assert not settle(cluster, again(cluster), replicas, heal_after_s)
        assert [len(nodes) for nodes in places(cluster)] == [replicas] * 4
        assert sum(map(len, cluster.replicas.values())) == 4 * replicas
        assert {len(members.configuration.voters) for members in cluster.placement.groups.values()} == {replicas}


def test_both_numbers_survive_the_loss_of_a_zone():
    zones = "abcaaab"
    cluster = with_five((4, 5, 6, 7), zones)
    assert {"".join(sorted(zones[node - 1] for node in nodes)) for nodes in places(cluster)} == {"aabbc"}
    settle(cluster, again(cluster), 3)
    assert {"".join(sorted(zones[node - 1] for node in nodes)) for nodes in places(cluster)} == {"abc"}


def test_a_group_that_shrinks_drops_its_dead_voters():
    cluster = with_five((4, 5))
    cluster.down = {2, 3}
    settle(cluster, again(cluster), 3)
    assert places(cluster) == [{1, 4, 5}] * 4


@pytest.mark.parametrize(("spares", "expected"), [((4, 5), {1, 2, 3, 4, 5}), ((4, 5, 6), {1, 2, 4, 5, 6})])
def test_healing_keeps_five_voters(spares, expected):
    cluster = with_five(spares)
    cluster.down = {3}
    settle(cluster, again(cluster), heal_after_s=45)
    assert places(cluster) == [expected] * 4


def test_a_drain_and_a_rebalance_keep_five_voters():
    cluster = with_five((4, 5, 6))
    assert finish(cluster, Rebalance(drain=(3,)))
    assert places(cluster) == [{1, 2, 4, 5, 6}] * 4
    assert "or run paramserver cluster replicas 3" in rejected(cluster, DrainNode(4))


def test_a_number_that_cannot_be_reached_is_rejected():
    assert "3 or 5" in rejected(cluster_of(5, ())[0], SetReplicas(4))
    assert "5 replicas need 5 nodes, but only 4" in rejected(cluster_of(4, ())[0], SetReplicas(5))
    assert "3 replicas need 3 nodes, but only 1" in rejected(cluster_of(1, ())[0], SetReplicas(3))
    cluster, _ = cluster_of(3, (4, 5))
    create(cluster, dense("m", 3))
    cluster.memory = {5: GB}
    assert "node 5" in rejected(cluster, SetReplicas(5))


def test_groups_wait_for_enough_nodes_instead_of_growing_to_four():
    cluster, admin = cluster_of(3, (4,))
    assert cluster.reshape(command(5)).ok
    (line,) = settle(cluster, admin)
    assert "cannot grow to 5 replicas yet: too few other nodes" in line
    assert places(cluster) == [{1, 2, 3}] * 4
    assert "5 replicas need 5 nodes, but only 4" in rejected(cluster, SetReplicas(5))


def test_a_crowded_group_of_four_shrinks_again_if_no_node_has_room_for_a_fifth():
    cluster, admin = cluster_of(3, (4, 5))
    cluster.zones = dict(enumerate("abcab", start=1))
    create(cluster, dense("m", 3))

    async def scenario():
        with leading(cluster, admin, 45) as healer:
            await admin.execute(SetReplicas(5), committer(cluster, healer))
            while len(cluster.nodes_of(1)) < 4:  # noqa: ASYNC110 - the loop skips the time
                await asyncio.sleep(0.01)
            (last,) = {4, 5} - cluster.nodes_of(1)
            cluster.memory = {last: 1}
            await asyncio.sleep(240)

    skipping.run(scenario())
    assert sorted(cluster.zones[node] for node in cluster.nodes_of(1)) == ["a", "b", "c"]


def test_the_number_can_be_set_again_while_a_node_is_down():
    cluster = with_five((4, 5))
    cluster.down = {5}
    assert "already set" in asyncio.run(again(cluster).decide(SetReplicas(5))).steps[0]


def test_an_older_node_blocks_the_change():
    cluster, _ = cluster_of(5, ())
    admin = Administration(cluster.machine, cluster, cluster.mover(), b"c", lacking=lambda _: [4])
    with pytest.raises(Refusal, match="node 4 may lack: it runs an older version"):
        asyncio.run(admin.decide(SetReplicas(5)))


def test_only_a_recorded_number_needs_format_8():
    cluster, _ = cluster_of(3, ())
    assert next(snapshots._records([snapshot_of(cluster.machine)])).header.format == 7
    assert cluster.reshape(command(5)).ok
    assert snapshot_of(cluster.machine) == STORED.read_bytes()
    assert next(snapshots._records([STORED.read_bytes()])).header.format == 8
    machine = CatalogueMachine((1, 2, 3))
    machine.restore(iter([memoryview(STORED.read_bytes())]))
    assert machine.placement.replicas == 5
