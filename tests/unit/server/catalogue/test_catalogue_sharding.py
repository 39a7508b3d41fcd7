"""Assigning a model's blocks to data groups."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path

import pytest

from paramserver.common.checksum import crc32c
from paramserver.consensus.core.interface import Entry, EntryKind
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.numerics.optimizers import Sgd
from paramserver.server.catalogue import commands, snapshots
from paramserver.server.catalogue.commands import BadCommand, CommandEnvelope, CreateModel
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.models.sharding import ShardingRule, loads, place, shard_bytes
from paramserver.server.catalogue.state import ModelRecord, ShardRecord
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.protos import RankView, spec_to_proto

BLOCK = 4096
COMPAT = Path(__file__).resolve().parents[3] / "compat"


def spec(elements: int, *, block_bytes: int = BLOCK, name: str = "m") -> ModelSpec:
    return ModelSpec(name, (TensorSpec("w", (elements,)),), Sgd(0.1), 1, block_bytes=block_bytes)


def model(number: int, what: ModelSpec, shards: tuple[ShardRecord, ...]) -> ModelRecord:
    return ModelRecord(
        model=number, generation=1, spec=what, shards=shards, placement_epoch=1, view=RankView(1, 0, (0,)), leases=()
    )


def placed(groups: tuple[int, ...], *specs: ModelSpec) -> list[ModelRecord]:
    models: list[ModelRecord] = []
    for number, what in enumerate(specs, start=1):
        models.append(model(number, what, place(ShardingRule.BY_BYTES, what, number, loads(groups, models))))
    return models


def check_cover(record: ModelRecord) -> None:
    covered = [block for shard in record.shards for block in range(shard.first_block, shard.first_block + shard.blocks)]
    assert covered == list(range(Layout(record.spec).blocks))
    assert len({shard.group for shard in record.shards}) == len(record.shards)
    assert all(shard.blocks for shard in record.shards)


@pytest.mark.parametrize("groups", [1, 3, 4, 16])
@pytest.mark.parametrize("blocks", [1, 2, 7, 64, 1000])
def test_block_counts_of_groups_differ_by_at_most_one(groups: int, blocks: int) -> None:
    (record,) = placed(tuple(range(1, groups + 1)), spec(blocks * BLOCK // 4))
    check_cover(record)
    counts = [shard.blocks for shard in record.shards] + [0] * (groups - len(record.shards))
    assert max(counts) - min(counts) <= 1


def test_new_model_goes_to_the_least_loaded_group() -> None:
    # Groups 1 and 2 each hold 1 MiB, so all four blocks of the small model go to group 3.
    models = placed((1, 2, 3), spec(1 << 19, block_bytes=1 << 20), spec(4 * 1024, name="small"))
    assert {shard.group for shard in models[0].shards} == {1, 2}
    assert models[1].shards == (ShardRecord(3, 0, 4),)


def test_short_last_block_goes_to_the_shard_with_most_blocks() -> None:
    (record,) = placed((1, 2, 3), spec(3 * BLOCK // 4 + 1))
    assert record.shards[-1].blocks == 2
    assert shard_bytes(Layout(record.spec), record.shards[-1]) == BLOCK + 4


def test_group_loads_stay_within_one_block_for_random_models() -> None:
    """After each of 12 random models is placed, group loads differ by at most the largest block size so far."""
    rng = random.Random(4)
    for _ in range(100):
        groups = tuple(range(1, rng.choice((1, 2, 3, 5, 16)) + 1))
        sizes = [rng.choice((4096, 8192, 65536)) for _ in range(12)]
        specs = [spec(rng.randint(1, 300_000), block_bytes=size, name=str(i)) for i, size in enumerate(sizes)]
        models: list[ModelRecord] = []
        for number, what in enumerate(specs, start=1):
            models.append(model(number, what, place(ShardingRule.BY_BYTES, what, number, loads(groups, models))))
            check_cover(models[-1])
            held = loads(groups, models)
            assert sum(held.values()) == sum(record.spec.parameters * 4 for record in models)
            assert max(held.values()) - min(held.values()) <= max(sizes[:number])


def test_equal_small_models_are_spread_over_all_groups() -> None:
    models = placed((1, 2, 3), *(spec(10, name=str(i)) for i in range(6)))
    assert sorted(record.shards[0].group for record in models) == [1, 1, 2, 2, 3, 3]


def create(rule: int) -> bytes:
    command = pb.CatalogueCommand(placement_rule=rule, create_model=spec_to_proto(spec(10 * BLOCK // 4)))
    return commands.PREFIX + command.SerializeToString()


def test_sharding_rule_round_trips_and_unknown_rule_is_rejected() -> None:
    """Rules 0 and 1 decode as EVEN and BY_BYTES, and rule 3 raises BadCommand. Every defined rule survives encoding
    and decoding.
    """
    assert commands.decode(create(0)).command == CreateModel(spec(10 * BLOCK // 4), ShardingRule.EVEN)
    assert commands.decode(create(1)).command == CreateModel(spec(10 * BLOCK // 4), ShardingRule.BY_BYTES)
    with pytest.raises(BadCommand):
        commands.decode(create(3))
    for rule in ShardingRule:
        command = CreateModel(spec(1), rule)
        assert commands.decode(commands.encode(CommandEnvelope(command, 1, 1))).command == command


def test_log_of_an_older_release_keeps_its_placement() -> None:
    """Commands without a sharding rule get even ranges, rotated by model ID, regardless of group load."""
    machine = CatalogueMachine((1, 2, 3))
    opened = pb.CatalogueCommand(
        open_session=pb.OpenSessionRequest(client=b"c" * 16, secret_digest=b"d" * 32, name="x")
    )
    first = pb.CatalogueCommand(create_model=spec_to_proto(spec(10 * BLOCK // 4)))
    second = pb.CatalogueCommand(create_model=spec_to_proto(spec(2 * BLOCK // 4, name="n")))
    for sequence, message in enumerate((first, second), start=1):
        message.session, message.sequence, message.secret_digest = 1, sequence, b"d" * 32
    for index, message in enumerate((opened, first, second), start=1):
        payload = commands.PREFIX + message.SerializeToString()
        assert machine.apply(Entry(1, index, EntryKind.NORMAL, payload, crc32c(payload))).ok
    assert machine.models[1].shards == (ShardRecord(1, 0, 3), ShardRecord(2, 3, 3), ShardRecord(3, 6, 4))
    assert machine.models[2].shards == (ShardRecord(2, 0, 1), ShardRecord(3, 1, 1))


def test_placement_is_deterministic() -> None:
    what = spec(123_457)
    models = placed((1, 2, 3), spec(50_000), spec(3, name="n"))
    again = [replace(record) for record in models]
    held = loads((1, 2, 3), models)
    assert held == loads((1, 2, 3), again)
    assert place(ShardingRule.BY_BYTES, what, 3, held) == place(ShardingRule.BY_BYTES, what, 3, dict(held))


def test_placement_is_unchanged_after_a_snapshot_restore() -> None:
    """A state machine and its restored copy assign the same shards to the next model."""
    machine = CatalogueMachine((1, 2, 3))
    payload = (
        commands.PREFIX
        + pb.CatalogueCommand(
            open_session=pb.OpenSessionRequest(client=b"c" * 16, secret_digest=b"d" * 32, name="x")
        ).SerializeToString()
    )
    machine.apply(Entry(1, 1, EntryKind.NORMAL, payload, crc32c(payload)))

    def create_at(catalogue: CatalogueMachine, index: int, what: ModelSpec) -> None:
        payload = commands.encode(CommandEnvelope(CreateModel(what), 1, index, b"d" * 32))
        assert catalogue.apply(Entry(1, index, EntryKind.NORMAL, payload, crc32c(payload))).ok

    create_at(machine, 2, spec(5000))
    other = CatalogueMachine((1, 2, 3))
    other.restore(memoryview(bytes(chunk)) for chunk in machine.snapshot())
    for catalogue in (machine, other):
        create_at(catalogue, 3, spec(3000, name="n"))
    assert machine.models[2].shards == other.models[2].shards
    assert {shard.group for shard in machine.models[2].shards} == {2, 3}


def test_striping_assigns_blocks_round_robin() -> None:
    """Eight blocks are striped over three groups, and the most loaded group gets the fewest. A model with one block
    per group is placed as usual.
    """
    what, held = spec(7 * BLOCK // 4 + 1), {1: 5 * BLOCK, 2: 0, 3: BLOCK}
    shards = place(ShardingRule.STRIPES, what, 1, held)
    assert [(shard.group, list(shard.numbers)) for shard in shards] == [(2, [0, 3, 6]), (3, [1, 4, 7]), (1, [2, 5])]
    assert [shard_bytes(Layout(what), shard) for shard in shards] == [3 * BLOCK, 2 * BLOCK + 4, 2 * BLOCK]
    small = spec(3 * BLOCK // 4)
    assert place(ShardingRule.STRIPES, small, 1, held) == place(ShardingRule.BY_BYTES, small, 1, held)


def test_stored_snapshot_with_a_striped_model_is_restored() -> None:
    stored, machine = (COMPAT / "catalogue-7.snapshot").read_bytes(), CatalogueMachine((1, 2, 3))
    machine.restore(iter([memoryview(stored)]))
    assert machine.models[1].shards == (ShardRecord(1, 0, 4, 3), ShardRecord(2, 1, 3, 3), ShardRecord(3, 2, 3, 3))
    assert next(snapshots._records(machine.snapshot())).header.format == 7
