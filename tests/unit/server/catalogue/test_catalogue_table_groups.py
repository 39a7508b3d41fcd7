"""Which data groups a new model with tables gets (T12 parts-follow-servers)."""

import asyncio
import random
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

import paramserver
from paramserver.common.errors import Refusal
from paramserver.model.spec import Mode, ModelSpec
from paramserver.server.catalogue.bootstrap import layout as first_layout
from paramserver.server.catalogue.commands import CommandEnvelope, CreateModel, decode, encode
from paramserver.server.catalogue.models import table_groups
from paramserver.server.catalogue.models.admission import MemoryAdmission
from paramserver.server.catalogue.models.footprint import PROCESS_BYTES
from paramserver.server.catalogue.models.sharding import ShardingRule, place
from paramserver.server.catalogue.state import NodeRecord, NodeState
from tests.unit.server.catalogue.shape import FakeCluster

STORED = Path(__file__).parents[3] / "compat" / "catalogue-groups.command"
TABLE = paramserver.table(16, paramserver.sgd(1.0), max_rows=20_000_000).named("ids")
SPEC = ModelSpec(name="clicks", tensors=(), optimizer=paramserver.sgd(1.0), ranks=1, tables=(TABLE,))


def layout_of(servers, groups):
    found = first_layout(dict.fromkeys(range(1, servers + 1), ""), groups)
    return {group: one.voters for group, one in found.items() if group}


@pytest.mark.parametrize(("servers", "groups", "parts"), [(1, 3, 1), (3, 3, 3), (3, 12, 3), (6, 12, 6), (6, 3, 3)])
def test_each_server_leads_one_part(servers, groups, parts):
    layout = layout_of(servers, groups)
    chosen = table_groups.choose(layout, {}, table_groups.usable_parts(layout))
    assert len({layout[group][0] for group in chosen}) == len(chosen) == parts


@pytest.mark.parametrize(("servers", "parts"), [(1, 1), (3, 1), (6, 2), (12, 4)])
@pytest.mark.parametrize("ranks", [1, 15, 16, 64])
def test_each_server_holds_one_part_of_an_asynchronous_model(servers, parts, ranks):
    layout = layout_of(servers, 12)
    spec = replace(SPEC, ranks=ranks, mode=Mode.ASP)
    chosen = table_groups.choose(layout, {}, table_groups.part_counts(spec, layout)[0])
    assert len(chosen) == parts
    assert sorted(node for group in chosen for node in layout[group]) == list(range(1, servers + 1))
    assert table_groups.part_counts(replace(SPEC, ranks=ranks), layout)[0] == servers


SMALL = replace(SPEC, tables=(paramserver.table(16, paramserver.sgd(1.0), max_rows=200_000).named("ids"),))


@pytest.mark.parametrize("servers", [4, 6, 12])
def test_a_small_model_stays_on_three_servers_unless_its_pushes_are_summed(servers):
    layout = layout_of(servers, 12)
    for spec in (SMALL, replace(SMALL, ranks=2, mode=Mode.ASP), replace(SMALL, ranks=64, mode=Mode.ASP)):
        counts = table_groups.part_counts(spec, layout)
        assert (counts[0], counts[-1]) == (1, 12)
    for spec in (SPEC, replace(SMALL, ranks=2), replace(SMALL, tables=SMALL.tables * 4)):
        assert table_groups.part_counts(spec, layout)[0] == servers
    assert table_groups.part_counts(SMALL, layout_of(3, 12))[0] == 3


@pytest.mark.parametrize("servers", [6, 12])
def test_models_with_one_part_take_different_servers(servers):
    layout, reserved = layout_of(servers, 12), Counter()
    for _ in range(servers // 3):
        reserved.update(table_groups.choose(layout, reserved, 1))
    assert sorted(node for group in reserved for node in layout[group]) == list(range(1, servers + 1))


@pytest.mark.parametrize("seed", range(30))
def test_models_fill_the_groups_evenly_and_never_share_a_leader_needlessly(seed):
    source = random.Random(seed)
    servers, per_server = source.randint(1, 7), source.randint(1, 4)
    layout, reserved = layout_of(servers, servers * per_server), Counter()
    for _ in range(2 * per_server):
        chosen = table_groups.choose(layout, reserved, servers)
        assert len({layout[group][0] for group in chosen}) == servers
        reserved.update(chosen)
    assert reserved == dict.fromkeys(layout, 2)


def test_a_draining_server_does_not_count_but_one_in_maintenance_does():
    nodes = {1: NodeRecord(1, "", b"", NodeState.DRAINING), 2: NodeRecord(2, "", b"", NodeState.NO_LEADERS)}
    assert table_groups.usable_parts(table_groups.staying_voters(nodes, layout_of(4, 8))) == 3


def placed(cluster, parts=0):
    def survey():
        return cluster.survey(cluster.placement.nodes.values(), cluster.machine.groups)

    admission = MemoryAdmission(cluster.machine, survey, lambda: 0)
    return asyncio.run(admission.place_tables(SPEC, ShardingRule.BY_BYTES, parts, lambda _: SPEC))[1]


def test_a_model_gets_more_parts_if_its_memory_requires_them():
    """Node 4 has room for a third of the table. It holds only three of the twelve groups."""
    cluster = FakeCluster(4, 12)
    for group, state in cluster.groups.items():
        state.configuration = replace(state.configuration, voters=(4, 1, 2) if group in (1, 2, 3) else (1, 2, 3))
    cluster.memory[4] = PROCESS_BYTES + TABLE.memory_bytes()
    assert len(placed(cluster)) == 4
    cluster.memory[4] = PROCESS_BYTES + TABLE.memory_bytes() // 3
    assert placed(cluster) == ()
    cluster.memory[4] = PROCESS_BYTES + TABLE.memory_bytes() // 5
    with pytest.raises(Refusal, match="does not fit in memory"):
        placed(cluster)


def test_a_checkpoint_keeps_the_parts_that_it_needs_if_the_cluster_has_enough_groups():
    cluster = FakeCluster(3, 12)
    assert [len(placed(cluster, parts)) for parts in (0, 5, 12, 13)] == [3, 5, 0, 3]


def test_a_checkpoint_gets_more_parts_than_it_had_if_they_do_not_fit():
    cluster = FakeCluster(12, 12)
    cluster.memory = dict.fromkeys(range(1, 13), PROCESS_BYTES + TABLE.memory_bytes() * 3 // 10)
    assert placed(cluster, parts=3) == ()


def test_the_log_records_the_groups_and_a_command_without_them_takes_all():
    command, held = CreateModel(SPEC, groups=(2, 5, 9)), dict.fromkeys(range(1, 13), 0)
    assert decode(STORED.read_bytes()).command == decode(encode(CommandEnvelope(command))).command == command
    assert {shard.group for shard in place(command.rule, SPEC, 1, held, command.groups)} == {2, 5, 9}
    assert len(place(command.rule, SPEC, 1, held)) == 12
