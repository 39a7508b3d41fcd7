"""How each log command changes a data group's state machine, and when it is rejected.

(S1 exactly-once, S6 two-versions, S8 views, M1 ids-never-reused, M3 initial-values-once, R6 immutable-buffers)
"""

from __future__ import annotations

import dataclasses
import struct
import tracemalloc

import numpy as np
import pytest

from paramserver.model.spec import NonFinite
from paramserver.numerics.optimizers import adam, momentum
from paramserver.server.shard.machine.commands import CreateShard, OpenShard, SetView
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import (
    Duplicate,
    Rejected,
    RejectReason,
    StatusResult,
    Stored,
    Updated,
    encode_result,
)
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import PushKind
from paramserver.wire.protos import RankView
from tests.unit.server.shard.kit import (
    EPOCH,
    GROUP,
    MODEL,
    as_entry,
    create_command,
    initial_command,
    initial_values,
    machine_with,
    model_spec,
    opening_commands,
    same_bits,
    update_command,
    view_of,
)

SPEC = model_spec()
SMALL = model_spec(blocks=1, optimizer=adam())


def opened(**spec: object) -> ShardMachine:
    return machine_with(opening_commands(model_spec(**spec) if spec else SPEC))  # type: ignore[arg-type]


def apply(machine: ShardMachine, command: object) -> object:
    return machine.apply(as_entry(command))  # type: ignore[arg-type]


# --- S1 -------------------------------------------------------------------------------------------------------------


def test_update_logged_twice_is_applied_once() -> None:
    """The second copy of an update changes nothing (bug: duplicate_not_checked_in_apply). A new leader may propose
    an update that its predecessor already logged.
    """
    machine = opened()
    first = apply(machine, update_command(SPEC, 0, 0))
    assert isinstance(first, Updated)
    assert first.version == 1
    weights = first.weights.copy()
    again = apply(machine, update_command(SPEC, 0, 0))
    assert again == Duplicate(model=MODEL, block=0, step=0, version=1)
    published = machine.shards[MODEL].block_versions[0]
    assert published.version == 1
    assert published.weights is not None
    assert same_bits(published.weights, weights)


def test_the_first_of_two_commands_for_a_step_wins() -> None:
    machine = opened()
    first = apply(machine, update_command(SPEC, 0, 0, kind=PushKind.SKIP))
    assert isinstance(first, Updated)
    assert isinstance(apply(machine, update_command(SPEC, 0, 0)), Duplicate)
    published = machine.shards[MODEL].block_versions[0]
    assert published.weights is published.previous


def test_update_for_a_future_step_is_rejected() -> None:
    result = apply(opened(), update_command(SPEC, 0, 1))
    assert isinstance(result, Rejected)
    assert (result.reason, result.version) == (RejectReason.AHEAD, 0)


# --- S6, R6: two versions, published buffers are never written again -------------------------------------------------


def test_update_preserves_the_previous_version() -> None:
    """Four updates overwrite no published buffer, so a worker can always recompute its step (bug: weights_in_place)."""
    machine = opened()
    kept: list[tuple[np.ndarray, bytes]] = []
    for step in range(4):
        weights = machine.shards[MODEL].block_versions[0].weights
        assert weights is not None
        kept.append((weights, weights.tobytes()))
        apply(machine, update_command(SPEC, 0, step))
        published = machine.shards[MODEL].block_versions[0]
        assert published.previous is not None
        assert published.previous.tobytes() == kept[-1][1], "the previous version is gone"
        assert published.at(step) is not None
        assert published.at(step - 1) is None
    for array, bits in kept:
        assert array.tobytes() == bits, "a published buffer was written"


def test_published_buffers_are_read_only() -> None:
    machine = opened()
    apply(machine, update_command(SPEC, 0, 0))
    for block in machine.shards[MODEL].block_versions:
        assert block.weights is not None
        with pytest.raises(ValueError, match="read-only"):
            block.weights[0] = 1.0


def test_apply_does_not_modify_the_log_entry() -> None:
    machine = opened(optimizer=adam())
    entry = as_entry(update_command(SPEC, 0, 0))
    before = bytes(entry.payload)
    machine.apply(entry)
    assert bytes(entry.payload) == before


# --- S8 -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"view": 2}, RejectReason.VIEW),
        ({"view": 0}, RejectReason.VIEW),
        ({"contributors": 1}, RejectReason.CONTRIBUTORS),
        ({"contributors": 7}, RejectReason.CONTRIBUTORS),
        ({"count": 3}, RejectReason.CONTRIBUTORS),
        ({"generation": 2}, RejectReason.GENERATION),
        ({"model": 8}, RejectReason.UNKNOWN_MODEL),
        ({"block": 3}, RejectReason.NOT_HERE),
        ({"elements": 5, "values": np.zeros(5, np.float32)}, RejectReason.MALFORMED),
    ],
)
def test_mismatched_update_is_rejected_without_effect(change: dict[str, object], reason: RejectReason) -> None:
    machine = opened()
    command = dataclasses.replace(update_command(SPEC, 0, 0), **change)
    result = apply(machine, command)
    assert isinstance(result, Rejected)
    assert result.reason is reason
    assert [block.version for block in machine.shards[MODEL].block_versions] == [0, 0, 0]


def test_set_view_is_idempotent_and_only_advances() -> None:
    """Repeating a view changes nothing. An older view, a conflicting view and a view with the wrong rank count are
    rejected.
    """
    machine = opened()
    second = SetView(model=MODEL, generation=1, view=view_of(SPEC, 2, (1, 2)))
    answer = apply(machine, second)
    assert answer == StatusResult(model=MODEL, ok=True, changed=True, lowest_version=0, view=2)
    again = apply(machine, second)
    assert isinstance(again, StatusResult)
    assert (again.ok, again.changed) == (True, False)
    for view in (view_of(SPEC, 1), view_of(SPEC, 2, (9, 9)), RankView(3, 0, (1, 2, 3))):
        rejected = apply(machine, SetView(model=MODEL, generation=1, view=view))
        assert isinstance(rejected, StatusResult)
        assert (rejected.ok, rejected.view) == (False, 2)


def test_set_view_returns_the_lowest_block_version() -> None:
    """SetView reports version 0 while one of three blocks has not been updated. Repeating it after that block's
    update reports version 1.
    """
    machine = opened()
    for block in (0, 1):
        apply(machine, update_command(SPEC, block, 0))
    answer = apply(machine, SetView(model=MODEL, generation=1, view=view_of(SPEC, 2)))
    assert isinstance(answer, StatusResult)
    assert answer.lowest_version == 0
    apply(machine, update_command(SPEC, 2, 0, view=2))
    again = apply(machine, SetView(model=MODEL, generation=1, view=view_of(SPEC, 2)))
    assert isinstance(again, StatusResult)
    assert again.lowest_version == 1


# --- M1 to M3 -------------------------------------------------------------------------------------------------------


def test_create_is_idempotent_and_rejects_a_different_spec() -> None:
    """Repeating a create command succeeds and changes nothing. A create command with a different rank count is
    rejected.
    """
    machine = ShardMachine(GROUP)
    assert apply(machine, create_command(SPEC)).changed  # type: ignore[attr-defined]
    again = apply(machine, create_command(SPEC))
    assert isinstance(again, StatusResult)
    assert (again.ok, again.changed) == (True, False)
    other = apply(machine, create_command(model_spec(ranks=3)))
    assert isinstance(other, StatusResult)
    assert (other.ok, other.reason) == (False, RejectReason.SPEC)


@pytest.mark.parametrize(("first", "blocks"), [(0, 0), (0, 4), (3, 1)])
def test_empty_or_out_of_range_shard_is_rejected(first: int, blocks: int) -> None:
    command = CreateShard(model=1, generation=1, spec=SPEC, first_block=first, blocks=blocks, placement_epoch=1)
    answer = apply(ShardMachine(GROUP), command)
    assert isinstance(answer, StatusResult)
    assert (answer.ok, answer.reason) == (False, RejectReason.NOT_HERE)


def test_initial_values_are_rejected_after_open() -> None:
    """A restarted worker cannot reset a trained model, even with a higher epoch (M3 initial-values-once).

    This covers the second half of bug: old_generation_accepted.
    """
    machine = opened()
    apply(machine, update_command(SPEC, 0, 0))
    trained = machine.shards[MODEL].block_versions[0]
    for epoch in (EPOCH, EPOCH + 1):
        result = apply(machine, initial_command(SPEC, 0, epoch=epoch))
        assert isinstance(result, Rejected)
        assert result.reason is RejectReason.ALREADY_OPEN
    assert machine.shards[MODEL].block_versions[0] is trained


def test_initial_values_of_the_highest_epoch_win() -> None:
    """A block is initialized in epoch 2. Values from epoch 1 are rejected, and values from epoch 3 replace it."""
    machine = machine_with([create_command(SPEC)])
    ones, twos = np.full(1024, 1.0, np.float32), np.full(1024, 2.0, np.float32)
    assert isinstance(apply(machine, initial_command(SPEC, 0, epoch=2, values=ones)), Stored)
    lower = apply(machine, initial_command(SPEC, 0, epoch=1, values=twos))
    assert isinstance(lower, Rejected)
    assert lower.reason is RejectReason.EPOCH
    assert isinstance(apply(machine, initial_command(SPEC, 0, epoch=3, values=twos)), Stored)
    weights = machine.shards[MODEL].block_versions[0].weights
    assert weights is not None
    assert same_bits(weights, twos)


def test_open_needs_every_block_of_its_epoch() -> None:
    """Opening fails while a block is missing or has another epoch. It then succeeds idempotently, and an older epoch
    is rejected.
    """
    machine = machine_with([create_command(SPEC), *(initial_command(SPEC, block) for block in (0, 1))])
    opening = OpenShard(model=MODEL, generation=1, epoch=EPOCH)
    missing = apply(machine, opening)
    assert isinstance(missing, StatusResult)
    assert missing.reason is RejectReason.NOT_COMPLETE
    assert "block 2" in missing.message
    apply(machine, initial_command(SPEC, 2, epoch=EPOCH + 1))
    other = apply(machine, opening)
    assert isinstance(other, StatusResult)
    assert other.reason is RejectReason.NOT_COMPLETE
    apply(machine, update_command(SPEC, 0, 0))
    for block in range(3):
        apply(machine, initial_command(SPEC, block, epoch=EPOCH + 1))
    final = OpenShard(model=MODEL, generation=1, epoch=EPOCH + 1)
    for changed in (True, False):
        answer = apply(machine, final)
        assert isinstance(answer, StatusResult)
        assert (answer.ok, answer.changed) == (True, changed)
    late = apply(machine, opening)
    assert isinstance(late, StatusResult)
    assert (late.ok, late.reason) == (False, RejectReason.EPOCH)


def test_check_only_does_not_open_the_shard() -> None:
    machine = machine_with([create_command(SPEC), *(initial_command(SPEC, block) for block in range(3))])
    answer = apply(machine, OpenShard(model=MODEL, generation=1, epoch=EPOCH, check_only=True))
    assert isinstance(answer, StatusResult)
    assert (answer.ok, answer.changed) == (True, False)
    assert not machine.shards[MODEL].info.is_open


def test_update_before_open_is_rejected() -> None:
    result = apply(machine_with([create_command(SPEC)]), update_command(SPEC, 0, 0))
    assert isinstance(result, Rejected)
    assert result.reason is RejectReason.NOT_OPEN


def test_shard_in_the_middle_of_a_model_accepts_only_its_blocks() -> None:
    """A shard holds blocks 2 and 3 of five. It applies an update to block 3 and rejects an update to block 1 as
    NOT_HERE.
    """
    spec = model_spec(blocks=5)
    machine = machine_with(opening_commands(spec, first=2, blocks=2))
    assert isinstance(apply(machine, update_command(spec, 3, 0)), Updated)
    assert [block.version for block in machine.shards[MODEL].block_versions] == [0, 1]
    result = apply(machine, update_command(spec, 1, 0))
    assert isinstance(result, Rejected)
    assert result.reason is RejectReason.NOT_HERE


# --- robustness -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "payload", [b"", b"\x01", b"\x01\x01short", b"\x01\x02" + bytes(200), b"\x63\x01" + bytes(200), b"\x10\x01\xff\xff"]
)
def test_malformed_command_is_rejected_without_raising(payload: bytes) -> None:
    result = opened().apply(as_entry(payload))
    assert isinstance(result, Rejected)
    assert result.reason is RejectReason.MALFORMED


def test_random_bytes_never_raise() -> None:
    """The state machine applies 500 random payloads, most with a plausible header. None raises or advances a block."""
    random = np.random.default_rng(1)
    machine = opened()
    heads = [b"", b"\x01\x01", b"\x02\x01", b"\x10\x01", struct.pack("<BBBBIQ", 1, 1, 1, 1, 0, MODEL)]
    for number in range(500):
        payload = heads[number % len(heads)] + random.bytes(int(random.integers(0, 300)))
        machine.apply(as_entry(payload))
    assert [block.version for block in machine.shards[MODEL].block_versions] == [0, 0, 0]


def test_initial_values_must_be_finite_unless_allowed() -> None:
    """Initial values that contain NaN are rejected by default and stored under `NonFinite.ALLOW`."""
    values = initial_values(SPEC, 0)
    values[3] = np.nan
    result = apply(machine_with([create_command(SPEC)]), initial_command(SPEC, 0, values=values))
    assert isinstance(result, Rejected)
    allowing = model_spec(non_finite=NonFinite.ALLOW)
    assert isinstance(
        apply(machine_with([create_command(allowing)]), initial_command(allowing, 0, values=values)), Stored
    )


def test_learning_rate_in_the_command_overrides_the_default() -> None:
    """An update with a learning rate of 0 leaves the weights unchanged. The same update with the default rate
    changes them.
    """
    machine, other = opened(), opened()
    apply(machine, update_command(SPEC, 0, 0, learning_rate=0.0))
    apply(other, update_command(SPEC, 0, 0))
    weights = [m.shards[MODEL].block_versions[0].weights for m in (machine, other)]
    assert weights[0] is not None
    assert weights[1] is not None
    assert same_bits(weights[0], initial_values(SPEC, 0))
    assert not same_bits(weights[0], weights[1])


def test_results_are_encoded_for_the_catalogue() -> None:
    machine = opened()
    result = machine.apply(as_entry(SetView(model=MODEL, generation=1, view=view_of(SPEC, 4))))
    parsed = pb.ShardResult.FromString(encode_result(result))
    assert (parsed.ok, parsed.lowest_version, parsed.view) == (True, 0, 4)
    rejected = pb.ShardResult.FromString(encode_result(machine.apply(as_entry(update_command(SPEC, 0, 3)))))
    assert (rejected.ok, rejected.reason) == (False, "AHEAD")


# --- D1 -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("optimizer", [momentum(0.1), adam()], ids=["momentum", "adam"])
def test_replicas_with_the_same_log_have_the_same_digests(optimizer: object) -> None:
    """Two state machines apply the same twelve steps. Their digests are equal and cover the last eight versions."""
    spec = model_spec(optimizer=optimizer)  # type: ignore[arg-type]
    machines = [machine_with(opening_commands(spec)) for _ in range(2)]
    for step in range(12):
        for machine in machines:
            for block in range(3):
                apply(machine, update_command(spec, block, step))
    blocks = [machine.shards[MODEL].block_versions for machine in machines]
    assert [block.digests for block in blocks[0]] == [block.digests for block in blocks[1]]
    assert [version for version, _ in blocks[0][0].digests] == list(range(5, 13)), "the last 8 are kept"


def test_digest_covers_optimizer_slots_and_scalars() -> None:
    """Changing one element of an Adam moment, or Adam's scalar state, changes the block's digest."""
    spec = model_spec(optimizer=adam())
    machine = machine_with(opening_commands(spec))
    apply(machine, update_command(spec, 0, 0))
    shard = machine.shards[MODEL]
    published = shard.block_versions[0]
    known = published.digests[-1][1]
    assert shard.state_digest(0, 1, published.weights) == known
    shard.private[0].slots[1][7] += np.float32(1e-9)
    assert shard.state_digest(0, 1, published.weights) != known
    shard.private[1] = dataclasses.replace(shard.private[1], scalars=(0.5, 0.5))
    other = machine_with(opening_commands(spec)).shards[MODEL]
    assert shard.state_digest(1, 0, shard.block_versions[1].weights) != other.block_versions[1].digests[-1][1]


def test_size_counts_both_versions_and_slots() -> None:
    assert opened().size_bytes() == SPEC.parameters * 4 * 2
    assert opened(optimizer=adam()).size_bytes() == SPEC.parameters * 4 * 4


def test_repeated_command_gets_its_result_without_a_log_entry() -> None:
    """A new metadata leader repeats its commands for every model. Exact repeats get their result directly; any other
    command must be logged.
    """
    machine = opened()
    create, *_, opening, view = opening_commands(SPEC)
    apply(machine, update_command(SPEC, 0, 0))
    for command in (create, opening, view):
        known = machine.repeated_answer(command)  # type: ignore[arg-type]
        assert known == apply(machine, command)
        assert known is not None
        assert known.ok
        assert not known.changed
    other = view_of(SPEC, 2, (2, 1))
    for command in (
        dataclasses.replace(create, blocks=1),  # type: ignore[call-arg]
        dataclasses.replace(opening, epoch=EPOCH + 1),  # type: ignore[call-arg]
        dataclasses.replace(opening, generation=2),
        dataclasses.replace(view, model=MODEL + 1),
        SetView(model=MODEL, generation=1, view=other),
        SetView(model=MODEL, generation=1, view=view_of(SPEC, 1, (2, 1))),
    ):
        assert machine.repeated_answer(command) is None  # type: ignore[arg-type]
    apply(machine, SetView(model=MODEL, generation=1, view=other))
    assert machine.repeated_answer(view) is None  # type: ignore[arg-type]


def test_a_small_model_takes_little_memory() -> None:
    """Each one-block model adds less than 100 kB. A server may hold 1,000 models, so they must share their scratch
    buffers.
    """
    machine = ShardMachine(GROUP)
    before = 0
    tracemalloc.start()
    try:
        for model in range(40):
            for command in (*opening_commands(SMALL), update_command(SMALL, 0, 0)):
                assert getattr(apply(machine, dataclasses.replace(command, model=model + 1)), "ok", True)  # type: ignore[type-var]
            if model == 9:
                before = tracemalloc.get_traced_memory()[0]
        grown = tracemalloc.get_traced_memory()[0] - before
    finally:
        tracemalloc.stop()
    assert grown / 30 < 100_000
