"""Updates that cover a run of consecutive blocks (S30 runs-are-blocks)."""

import random
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from paramserver.admin.rescue_replay import Limit, ReplayedGroup
from paramserver.common.checksum import crc32c
from paramserver.model.layout import Layout
from paramserver.model.spec import Mode, ModelSpec, TensorSpec
from paramserver.numerics.codecs import Codec
from paramserver.numerics.norms import NO_NORM
from paramserver.numerics.optimizers import adam, momentum, sgd
from paramserver.server.shard.machine.batches import BUNDLES, encode_batch
from paramserver.server.shard.machine.commands import (
    HEADER_BYTES,
    RUN_BYTES_MAX,
    ApplyStaged,
    GroupedFields,
    HoldShard,
    PinShard,
    decode,
    encode,
    entry_crc,
)
from paramserver.server.shard.machine.errors import MalformedCommand
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.masks import joined_absent
from paramserver.server.shard.machine.results import Duplicate, RejectReason, Updated, each
from paramserver.wire.frames import PushKind
from tests.unit.server.shard import kit

STORED = Path(__file__).resolve().parents[4] / "compat" / "shard-run.command"
TARGET = {"model": kit.MODEL, "generation": 1}
SPEC = kit.model_spec(blocks=4, optimizer=adam(0.5))


def joined(spec, commands):
    """Return the run that has the effect of these commands of consecutive blocks."""
    first, masks = commands[0], [one.grouped.absent if one.grouped else 0 for one in commands]
    absent = joined_absent(Layout(spec), [one.block for one in commands], masks)
    return replace(
        first,
        blocks=len(commands),
        elements=sum(one.elements for one in commands),
        values=None if first.values is None else np.concatenate([one.values for one in commands]),
        grouped=replace(first.grouped or GroupedFields(), absent=absent) if absent or first.grouped else None,
    )


def run_of(blocks, step=0, spec=SPEC, **more):
    return joined(spec, [kit.update_command(spec, block, step, **more) for block in blocks])


def opened(spec=SPEC):
    return kit.machine_with(kit.opening_commands(spec))


def results_of(machine, command):
    return each(machine.apply(kit.as_entry(command)))


def versions(machine):
    return [block.version for block in machine.shards[kit.MODEL].block_versions]


def state_of(machine):
    """Return a snapshot without the mark that the log has runs."""
    shard = machine.shards[kit.MODEL]
    shard.info = replace(shard.info, create=replace(shard.info.create, has_runs=False))
    return b"".join(map(bytes, machine.snapshot()))


def restored(machine):
    copy = ShardMachine(kit.GROUP)
    copy.restore(iter([memoryview(b"".join(map(bytes, machine.snapshot())))]))
    return copy


def drawn_shard(source):
    """Return the spec, block numbers and opening commands of a shard with tensors that span blocks."""
    optimizer = source.choice([sgd(0.1, weight_decay=0.1), momentum(0.1), adam(0.1)])
    tensors = tuple(TensorSpec(f"t{number}", (source.randrange(300, 2000),)) for number in range(12))
    mode, codec = source.choice([Mode.FIXED, Mode.FIXED, Mode.ASP]), source.choice(list(Codec))
    spec = ModelSpec("runs", tensors, optimizer, 2, block_bytes=4 * kit.ELEMENTS, mode=mode, log_codec=codec)
    spec = replace(spec, param_groups=(optimizer,)) if source.random() < 0.5 else spec
    stride = source.choice((0, 2))
    blocks = range(1, Layout(spec).blocks, stride or 1)
    create = replace(kit.create_command(spec, first=1, blocks=len(blocks)), stride=stride)
    initial = [kit.initial_command(spec, block) for block in blocks]
    return spec, blocks, [create, *initial, *kit.opening_commands(spec)[-2:]]


def drawn_step(source, spec, blocks, step, *, staged):
    """Return one command per block."""
    kind = PushKind.GRADIENT if staged else source.choice([PushKind.GRADIENT] * 4 + [PushKind.SKIP, PushKind.EMPTY])
    more = {"contributors": 1, "count": 1} if spec.mode.asynchronous else {}
    commands = []
    for block in blocks:
        omits = kind is PushKind.GRADIENT and source.random() < 0.3
        absent = source.getrandbits(len(Layout(spec).tensors_in(block))) if omits else 0
        grouped = GroupedFields(absent=absent) if absent or spec.param_groups else None
        fields = {"kind": kind, "codec": spec.log_codec, "grouped": grouped, "staged": staged}
        commands.append(kit.update_command(spec, block, step, **fields, **more))
    return commands


@pytest.mark.parametrize("seed", range(30))
def test_runs_give_the_state_and_results_of_their_blocks_applied_one_by_one(seed):
    """Each step is divided at random. As after a change of leader, its runs overlap. Some runs share a batch, and pins
    and snapshots come in between.
    """
    source = random.Random(seed)
    spec, blocks, opening = drawn_shard(source)
    in_runs, single = kit.machine_with(opening), kit.machine_with(opening)
    for step in range(6):
        staged = blocks.step > 1 and not spec.mode.asynchronous and source.random() < 0.5
        commands, stop = drawn_step(source, spec, blocks, step, staged=staged), 0
        while stop < len(commands):
            start, stop = max(0, stop - source.choice((0, 0, 1))), stop + source.randint(1, 4)
            run = encode(joined(spec, commands[start:stop]))
            run = encode_batch([run], BUNDLES) if not staged and source.random() < 0.3 else run
            expected = tuple(single.apply(kit.as_entry(one)) for one in commands[start:stop])
            assert results_of(in_runs, run) == expected
            assert state_of(in_runs) == state_of(single)
        if source.random() < 0.5:
            in_runs, single = restored(in_runs), restored(single)
        closing = [ApplyStaged(**TARGET, view=1, step=step, norm=NO_NORM, blocks=tuple(blocks))] * staged
        closing += [PinShard(**TARGET, number=step + 1, step=step + 2)] * (source.random() < 0.3)
        for command in closing:
            assert results_of(in_runs, command) == results_of(single, command)
    assert versions(in_runs) == [6] * len(blocks)


def test_a_run_that_overlaps_an_applied_one_updates_only_its_other_blocks():
    machine = opened()
    results_of(machine, run_of([0, 1]))
    assert [type(one) for one in results_of(machine, run_of([1, 2, 3]))] == [Duplicate, Updated, Updated]
    for block, now in enumerate(machine.shards[kit.MODEL].block_versions):
        assert kit.same_bits(now.weights, kit.expected_weights(SPEC, block, 1))


@pytest.mark.parametrize(
    "change",
    [{"blocks": 3}, {"block": 2}, {"block": 3}, {"blocks": 65_536}, {"blocks": 2, "elements": kit.ELEMENTS}],
    ids=["too few values", "too many values", "past the shard", "longest", "one block's size"],
)
def test_a_run_that_does_not_match_the_shard_changes_nothing(change):
    machine = opened()
    (result,) = results_of(machine, replace(run_of([0, 1], kind=PushKind.SKIP), **change))
    assert (result.reason, versions(machine)) == (RejectReason.MALFORMED, [0] * 4)


def test_a_hold_rejects_each_block_of_a_run():
    machine = opened()
    results_of(machine, HoldShard(**TARGET, number=1, step=0))
    found = [(one.block, one.reason) for one in results_of(machine, run_of([1, 2]))]
    assert found == [(1, RejectReason.RATE_CHANGE_PENDING), (2, RejectReason.RATE_CHANGE_PENDING)]


def test_a_run_beyond_the_size_limit_is_malformed():
    run = run_of([0, 1], kind=PushKind.SKIP)
    assert decode(encode(replace(run, elements=RUN_BYTES_MAX // 4))).blocks == 2
    with pytest.raises(MalformedCommand):
        decode(encode(replace(run, elements=RUN_BYTES_MAX // 4 + 1)))


@pytest.mark.parametrize(
    ("payload", "needs_feature"),
    [
        (encode(run_of([0])), False),
        (encode(run_of([0, 1])), True),
        (encode_batch([encode(run_of([0]))], BUNDLES), True),
    ],
    ids=["one block", "two blocks", "synchronous batch"],
)
def test_a_shard_remembers_that_its_log_needs_the_feature(payload, needs_feature):
    machine = opened()
    results_of(machine, payload)
    assert restored(machine).shards[kit.MODEL].info.create.has_runs is needs_feature


def test_the_memory_of_a_snapshot_is_predicted_for_all_blocks_of_a_run():
    machine = opened()
    results_of(machine, run_of(range(4)))
    chunks, entry = machine.snapshot(), kit.as_entry(run_of(range(3), step=1))
    predicted = machine.lent_bytes(entry)
    machine.apply(entry)
    assert predicted == machine.lent_bytes() == 3 * 3 * 4 * kit.ELEMENTS
    del chunks


@pytest.mark.parametrize("elements", [5, 100_000])
def test_the_crc_of_an_entry_follows_from_the_crc_of_its_values(elements):
    values = np.arange(elements, dtype=np.float32)
    payload = encode(replace(run_of([0]), elements=elements, values=values, grouped=GroupedFields(b"plan", 5)))
    assert entry_crc(payload, [(crc32c(payload[HEADER_BYTES:-5]), values.nbytes)]) == crc32c(payload)


def test_a_rescue_can_stop_within_a_run():
    spec = replace(SPEC, mode=Mode.ASP)
    machine = ReplayedGroup(kit.GROUP, {kit.MODEL: Limit(0, {kit.GROUP: 3}, (1, 0))})
    for command in (*kit.opening_commands(spec), run_of(range(4), spec=spec, contributors=1, count=1)):
        machine.apply(kit.as_entry(command))
    assert versions(machine) == [1, 1, 1, 0]


def test_only_the_commands_of_a_step_may_be_applied_on_the_event_loop():
    machine, run = opened(), encode(run_of(range(4)))
    batch = encode_batch([run], BUNDLES)
    assert [machine.apply_bytes(kit.as_entry(one)) for one in (run, batch)] == [len(run), len(batch)]
    apply_staged = ApplyStaged(**TARGET, view=1, step=0, norm=NO_NORM, blocks=(0,))
    others = [*kit.opening_commands(SPEC), apply_staged, replace(run_of([0]), model=99), b"", batch[:-1]]
    assert [machine.apply_bytes(kit.as_entry(one)) for one in others] == [None] * len(others)


def stored_run():
    values = np.arange(2 * kit.ELEMENTS - 100, dtype=np.float32)
    return replace(run_of([2, 3]), values=values, grouped=GroupedFields(absent=0b100))


def test_a_stored_run_applies():
    """The run has the last two blocks, and omits the last tensor."""
    assert bytes(encode(stored_run())) == STORED.read_bytes()
    machine = opened()
    before = machine.shards[kit.MODEL].block_versions[3].weights
    _, last = results_of(machine, STORED.read_bytes())
    assert versions(machine) == [0, 0, 1, 1]
    assert (last.weights == before).tolist() == [False] * (before.size - 4) + [True] * 4
