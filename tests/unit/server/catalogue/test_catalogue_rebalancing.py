"""Rebalances, drains and memory checks at the metadata group's leader, on a mock cluster."""

import asyncio
import re
from collections import Counter

import pytest

import paramserver
from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import Configuration
from paramserver.server.calls.limits import Limits
from paramserver.server.catalogue.models.admission import MemoryAdmission
from paramserver.server.catalogue.models.sharding import ShardingRule
from paramserver.server.catalogue.placement.administration import (
    Administration,
    DrainNode,
    MoveReplica,
    ReplaceNode,
    TransferTo,
)
from paramserver.server.catalogue.placement.rebalancing import Rebalance
from paramserver.server.catalogue.placement.records import Reshape
from paramserver.server.catalogue.placement.replica_moves import TARGET_PATIENCE_S
from paramserver.server.rpc.stream_capacity import StreamCapacity
from tests.unit import skipping
from tests.unit.server.catalogue.operator_requests import GB, administration, create, dense, finish, rejected, request
from tests.unit.server.catalogue.shape import FakeCluster
from tests.unit.server.shard.kit import model_spec


def cluster_of(nodes, groups=0, added=()):
    cluster = FakeCluster(nodes, groups)
    cluster.reshape(Reshape("add", tuple(map(cluster.start, added))))
    return cluster


def leaders(cluster):
    return Counter(cluster.observed(group).leader_node for group in cluster.groups if group)


def replica_counts(cluster):
    return {node: len(cluster.replicas[uuid]) for node, uuid in cluster.folders.items()}


def test_one_server_grows_to_three_replicas():
    cluster = cluster_of(1, 3, added=(2, 3))
    assert finish(cluster, Rebalance())
    assert [cluster.nodes_of(group) for group in range(4)] == [{1, 2, 3}] * 4
    assert leaders(cluster) == {1: 1, 2: 1, 3: 1}
    cluster.check()


def test_a_dry_run_lists_the_moves_that_are_then_made():
    cluster = cluster_of(3, 6, added=(4, 5, 6))
    actions = asyncio.run(administration(cluster).decide(Rebalance(), dry_run=True))
    assert sum("replica" in step for step in actions.steps) == actions.progress.moves_left == 9
    assert "node 6: holds 3 data groups, leads 1, needs 0.00 GB" in actions.progress.outcome
    assert finish(cluster, Rebalance())
    assert cluster.placement.next_move == 10


def test_two_rebalances_at_once_make_each_move_once():
    cluster = cluster_of(3, 6, added=(4, 5, 6))
    assert not finish(cluster, Rebalance(), requests=1)
    assert finish(cluster, Rebalance(), Rebalance())
    assert (cluster.placement.next_move, set(leaders(cluster).values())) == (10, {1})
    cluster.check()


@pytest.mark.parametrize("drains", [[Rebalance((4, 5, 6), drain_only=True)], [DrainNode(n) for n in (6, 5, 4)]])
def test_six_servers_shrink_to_three_even_if_the_metadata_leader_leaves(drains):
    cluster = cluster_of(6)
    assert finish(cluster, TransferTo(0, 5))
    assert all(finish(cluster, drain) for drain in drains)
    assert replica_counts(cluster) == {1: 7, 2: 7, 3: 7, 4: 0, 5: 0, 6: 0}
    cluster.check()


def test_next_rebalance_deletes_replicas_of_a_node_drained_while_down():
    cluster = cluster_of(5)
    cluster.down = {5}
    assert finish(cluster, Rebalance((5,)))
    cluster.down = set()
    assert finish(cluster, Rebalance())
    assert replica_counts(cluster)[5] == 0


def test_a_target_that_dies_is_named_and_can_be_drained():
    """Node 5 dies while it receives replicas. The next rebalance fails and suggests `--drain 5`, which then
    succeeds.
    """
    cluster = cluster_of(3, 6, added=(4, 5))
    cluster.slow = {5}
    assert not finish(cluster, Rebalance(), requests=2)
    cluster.down = {5}
    assert "node 5 does not respond" in (message := rejected(cluster, Rebalance()))
    assert "paramserver rebalance --drain 5" in message
    assert finish(cluster, Rebalance((5,)))
    assert all(len(cluster.nodes_of(group) - {5}) == 3 for group in cluster.groups)
    cluster.check()


def test_a_dead_spare_does_not_block_a_rebalance():
    cluster = cluster_of(3, 6, added=(4, 5))
    cluster.down = {5}
    outcome = asyncio.run(administration(cluster).decide(Rebalance(), dry_run=True)).progress.outcome
    assert "node 5: does not respond, so it receives no replicas" in outcome
    assert finish(cluster, Rebalance())
    assert replica_counts(cluster)[4] >= 4


def test_too_few_zones_or_nodes_are_rejected():
    """Each impossible rebalance fails with its own reason. `allow_shared_zones` overrides the zone check."""
    cluster = cluster_of(3, added=(4,))
    assert "leaves only 2 running nodes: add a node first" in rejected(cluster, Rebalance((3, 4)))
    assert "node 9 does not exist" in rejected(cluster, Rebalance((9,)))
    cluster.zones = {1: "a", 2: "a", 3: "a", 4: "b"}
    assert "too few zones: a group needs 3" in rejected(cluster, Rebalance())
    assert finish(cluster, Rebalance(allow_shared_zones=True))
    assert all(4 in cluster.nodes_of(group) for group in cluster.groups)


def test_drain_keeps_replicas_in_separate_zones():
    cluster = cluster_of(3, added=(4, 5))
    cluster.zones = {1: "a", 2: "b", 3: "c", 4: "a", 5: "c"}
    assert finish(cluster, DrainNode(3))
    assert all(cluster.nodes_of(group) == {1, 2, 5} for group in cluster.groups)


@pytest.mark.parametrize("wanted", [DrainNode(1), Rebalance((1,)), Rebalance((1,), True)], ids=repr)
def test_metadata_group_shrinks_to_survive_a_zone_loss(wanted):
    """After the drain, three of five voters would share a zone. The group shrinks to one voter per zone instead."""
    cluster = cluster_of(5, added=(6,))
    cluster.zones = dict(enumerate("aabbcb", 1))
    assert finish(cluster, wanted)
    assert sorted(cluster.zones[node] for node in cluster.nodes_of(0)) == ["a", "b", "c"]
    cluster.check()


def test_metadata_group_keeps_five_voters_when_zones_allow():
    cluster = cluster_of(5, added=(6,))
    cluster.zones = dict(enumerate("aabbcc", 1))
    assert finish(cluster, DrainNode(1))
    assert cluster.nodes_of(0) == {2, 3, 4, 5, 6}


@pytest.mark.parametrize("wanted", [DrainNode(3), Rebalance((3,)), Rebalance((3,), True), ReplaceNode(3, 4)], ids=repr)
def test_replicas_do_not_move_to_a_node_with_too_little_memory(wanted):
    cluster = cluster_of(3, added=(4,))
    create(cluster, dense("m", 3))
    cluster.memory = {4: 2 * GB}
    assert "node 4 would need 2.2 GB and has 2.0 GB" in rejected(cluster, wanted)


@pytest.mark.parametrize("wanted", [DrainNode(3), Rebalance((3,)), Rebalance((3,), True), ReplaceNode(3, 4)], ids=repr)
def test_replicas_do_not_move_to_a_node_with_too_small_a_volume(wanted):
    """Node 4 has room for the snapshots and the log of two groups, but not of the third."""
    cluster = cluster_of(3, added=(4,))
    create(cluster, dense("m", 3))
    cluster.volumes = {4: 6 * GB}
    assert re.search(
        "too little disk space .* node 4 would need a volume of 7.. GB and has 6.0", rejected(cluster, wanted)
    )
    cluster.volumes = {4: 8 * GB}
    assert finish(cluster, wanted)


def test_volume_of_a_server_that_waits_to_be_admitted_is_checked():
    cluster = cluster_of(3)
    create(cluster, dense("m", 3))
    cluster.start(3, life=1)
    cluster.volumes = {3: GB}
    assert "node 3 would need a volume of" in rejected(cluster, ReplaceNode(3, 3, "h:3"))


def test_node_that_is_wiped_during_its_rebuild_is_rebuilt_by_one_request():
    """The second replacement cancels the moves to the lost directory at once, and starts new ones."""
    cluster = cluster_of(3)
    cluster.slow = {3}
    cluster.start(3, life=1)
    finish(cluster, ReplaceNode(3, 3, "h:3"))
    assert all(group.configuration.learners for group in cluster.groups.values())
    cluster.slow = set()
    wiped = cluster.start(3, life=2)
    finish(cluster, ReplaceNode(3, 3, "h:3"))
    assert cluster.quiet()
    assert {group for group, _ in cluster.replicas[wiped.node_uuid]} == set(cluster.groups)
    cluster.check()


def test_no_replica_moves_to_a_full_node():
    cluster = cluster_of(3, added=(4,))
    cluster.full = {4}
    assert "the disk of node 4 is full" in rejected(cluster, MoveReplica(0, 3, 4))


@pytest.mark.parametrize("wanted", [DrainNode(3), Rebalance(), Rebalance((3,), drain_only=True)])
def test_planned_moves_avoid_an_unfit_node(wanted):
    """Healing would move the replicas away from it again."""
    cluster = cluster_of(3, groups=6, added=(4, 5, 6))
    cluster.unfit = {4}
    finish(cluster, wanted)
    held = {node for group in cluster.groups for node in cluster.nodes_of(group)}
    assert (4 in held, 5 in held) == (False, True)


def test_a_drain_names_the_unfit_node_that_it_cannot_use():
    cluster = cluster_of(3, added=(4,))
    cluster.unfit = {4}
    assert "node 4 is unfit" in rejected(cluster, DrainNode(3))


def test_a_rebalance_gives_an_unfit_node_no_leadership():
    cluster = cluster_of(3, groups=6)
    cluster.unfit = {3}
    finish(cluster, Rebalance())
    assert {cluster.observed(group).leader_node for group in cluster.groups if group} == {1, 2}


def test_move_is_cancelled_if_its_target_stays_full():
    """The learner never catches up. The move waits for longer than its patience, until the target's disk is full."""
    cluster = cluster_of(3, added=(4,))
    cluster.slow = {4}

    async def scenario():
        admin = administration(cluster)
        await request(cluster, admin, MoveReplica(1, 3, 4))
        await asyncio.sleep(2 * TARGET_PATIENCE_S)
        assert cluster.placement.moves
        cluster.full = {4}
        await asyncio.sleep(2 * TARGET_PATIENCE_S)
        admin.mover.end()

    skipping.run(scenario())
    assert cluster.quiet()
    assert cluster.observed(1).nodes == (1, 2, 3)


def test_move_deletes_a_former_member_that_is_in_its_way():
    """Node 4 was down when the metadata group shrank, so it still stores its old replica."""
    cluster = cluster_of(4)
    cluster.groups[0].configuration = Configuration((1, 2, 3), next_replica=5)

    async def scenario():
        admin = administration(cluster)
        await request(cluster, admin, MoveReplica(0, 3, 4))
        await asyncio.sleep(TARGET_PATIENCE_S)
        admin.mover.end()

    skipping.run(scenario())
    assert cluster.nodes_of(0) == {1, 2, 4}


def test_memory_check_counts_moves_in_progress():
    """Node 4 has room for one replica, which it is still receiving. A second move to it is rejected."""
    cluster = cluster_of(3, added=(4,))
    create(cluster, dense("m", 3))
    cluster.memory, cluster.slow = {4: 2 * GB}, {4}
    finish(cluster, MoveReplica(1, 3, 4))
    assert "too little memory for a replica of group 2 (1.00 GB)" in rejected(cluster, MoveReplica(2, 3, 4))
    cluster.memory = dict.fromkeys(range(1, 5), 2 * GB)
    assert "and no other node has room" in rejected(cluster, Rebalance())


def plan_with_streams(cluster, wanted, streams_max):
    capacity = StreamCapacity(Limits(streams_max=streams_max), cluster.nodes_of)
    admin = Administration(cluster.machine, cluster, cluster.mover(), b"c", capacity.check_shrinking)
    return asyncio.run(admin.decide(wanted))


@pytest.mark.parametrize("wanted", [DrainNode(4), Rebalance((4,)), Rebalance((4,), True)], ids=repr)
def test_a_drain_must_leave_enough_streams_unless_the_node_is_down(wanted):
    """After the drain, a node would need 200 push streams. A limit of 199 blocks the drain, unless the drained node
    is already down.
    """
    cluster = cluster_of(4)
    create(cluster, model_spec(ranks=100, blocks=4))
    assert plan_with_streams(cluster, wanted, 200).reshape.moves
    with pytest.raises(Refusal, match=r"3 remaining nodes: 100 ranks .* need 200 push streams .* --streams-max is 199"):
        plan_with_streams(cluster, wanted, 199)
    cluster.down, cluster.groups[4].leader = {4}, 1
    assert plan_with_streams(cluster, wanted, 199).reshape.moves


def test_a_cluster_with_too_few_streams_can_grow():
    cluster = cluster_of(3, 12, added=(4,))
    create(cluster, model_spec(ranks=100, blocks=12))
    assert plan_with_streams(cluster, Rebalance(), 100).reshape.moves


def admit(cluster, spec, admission=None):
    admission = admission or MemoryAdmission(cluster.machine, administration(cluster).survey, lambda: 0)
    asyncio.run(admission.check(spec, cluster.machine.shards_for(spec, ShardingRule.BY_BYTES)))


def test_a_model_needs_memory_only_on_the_nodes_of_its_groups():
    """Six 4 GB nodes fit three replicas of a 6 GB model, but not of an 8 GB model. Existing models count against the
    limit.
    """
    cluster = cluster_of(6)
    cluster.memory = dict.fromkeys(range(1, 7), 4 * GB)
    table = paramserver.table(32, paramserver.adagrad(0.1), max_rows=10**7)
    tables = paramserver.Spec({}, paramserver.sgd(1.0), tables={"ids": table}).named("tables")
    admit(cluster, dense("m", 6))
    admit(cluster, tables)
    with pytest.raises(
        Refusal, match=r"400,000,000 parameters, at 20 bytes each, need 4.0 GB on node 1, which has 4.0"
    ):
        admit(cluster, dense("m", 8))
    create(cluster, dense("m", 6))
    with pytest.raises(Refusal, match=r"'ids' .* needs 1.4 GB on node 1, .* of which other models may take 3.0 GB"):
        admit(cluster, tables)
    with pytest.raises(Refusal, match="does not fit"):
        admit(cluster, dense("m", 6))  # A load needs room for both generations.


def test_a_model_must_fit_the_smallest_volume():
    """Node 1 does not report its volume. Existing models and the final size of tables count against the others."""
    cluster = cluster_of(3)
    cluster.volumes = {1: 0, 2: 100 * GB, 3: 4 * GB}
    table = paramserver.table(32, paramserver.adagrad(0.1), max_rows=10**7)
    admit(cluster, dense("m", 1))
    with pytest.raises(Refusal, match=r"does not fit on disk: node 3 needs .* state of 1.6 GB, .* room for 4.0 GB"):
        admit(cluster, dense("m", 2))
    with pytest.raises(Refusal, match="with full tables"):
        admit(cluster, paramserver.Spec({}, paramserver.sgd(1.0), tables={"ids": table}).named("tables"))
    create(cluster, dense("m", 1))
    with pytest.raises(Refusal, match=r"and 0.80 GB of other models"):
        admit(cluster, dense("second", 1))


def test_memory_check_reuses_its_survey_of_the_nodes():
    """A small model needs no survey. Larger models share one survey until a node is added."""
    cluster, surveys = cluster_of(3), []

    def survey():
        surveys.append(1)
        return administration(cluster).survey()

    admission = MemoryAdmission(cluster.machine, survey, lambda: 0)
    for gigabytes, expected in ((0.01, 0), (1, 1), (2, 1)):
        admit(cluster, dense("m", gigabytes), admission)
        assert len(surveys) == expected
    cluster.reshape(Reshape("add", (cluster.start(4),)))
    admit(cluster, dense("m", 1), admission)
    assert len(surveys) == 2
