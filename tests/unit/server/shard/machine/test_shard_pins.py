"""Pins, which keep one version of a shard while training continues (R4 pinned-step)."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.numerics.optimizers import OptimizerSpec, adam, momentum, sgd
from paramserver.server.shard.machine import snapshots
from paramserver.server.shard.machine.commands import PinShard, UnpinShard, decode, encode
from paramserver.server.shard.machine.copy_on_write import CopyOnWriteCost
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import RejectReason, StatusResult
from paramserver.server.shard.machine.state import PinnedBlock
from paramserver.server.shard.reads.blocks import BlockRead, Value
from paramserver.wire.frames import PushKind
from tests.unit.server.shard.kit import (
    ELEMENTS,
    MODEL,
    PLACEMENT,
    as_entry,
    machine_with,
    model_spec,
    opening_commands,
    started,
    update_command,
)

OPTIMIZERS = [sgd(0.5), momentum(0.5), adam(0.5)]


def pin(step: int, number: int = 1) -> PinShard:
    return PinShard(model=MODEL, generation=1, number=number, step=step)


def unpin(number: int = 1) -> UnpinShard:
    return UnpinShard(model=MODEL, generation=1, number=number)


def apply_for_status(machine: ShardMachine, command: object) -> StatusResult:
    answer = machine.apply(as_entry(command))  # type: ignore[arg-type]
    assert isinstance(answer, StatusResult)
    return answer


def opened(optimizer: OptimizerSpec) -> ShardMachine:
    return machine_with(opening_commands(model_spec(optimizer=optimizer)))


def apply_step(machine: ShardMachine, step: int) -> None:
    for block in range(3):
        spec = machine.shards[MODEL].info.create.spec
        kind = PushKind.SKIP if step == 1 else PushKind.GRADIENT
        machine.apply(as_entry(update_command(spec, block, step, kind=kind)))


def state(machine: ShardMachine, block: int) -> tuple[object, ...]:
    """Return a block's version, weights and optimizer state in a comparable form."""
    shard = machine.shards[MODEL]
    seen, own = shard.block_versions[block], shard.private[block]
    assert seen.weights is not None
    return (seen.version, seen.weights.tobytes(), *(slot.tobytes() for slot in own.slots), own.scalars)


def kept_state(machine: ShardMachine, block: int) -> tuple[object, ...]:
    kept = machine.shards[MODEL].kept[block]
    assert isinstance(kept, PinnedBlock)
    return (kept.version, kept.weights.tobytes(), *(slot.tobytes() for slot in kept.slots), kept.scalars)


@pytest.mark.parametrize("command", [pin(5), unpin(3)])
def test_pin_commands_round_trip(command: PinShard | UnpinShard) -> None:
    assert decode(encode(command)) == command


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("placed_at", [0, 2, 3])
def test_pin_keeps_weights_and_optimizer_state(optimizer: OptimizerSpec, placed_at: int) -> None:
    """Version 3 is pinned in advance or when it is current. Its complete state is unchanged at version 8."""
    machine, expected = opened(optimizer), []
    for step in range(8):
        if step == placed_at:
            assert apply_for_status(machine, pin(3)).changed
        if step == 3:
            expected = [state(machine, block) for block in range(3)]
        apply_step(machine, step)
    assert [kept_state(machine, block) for block in range(3)] == expected
    assert machine.shards[MODEL].block_versions[0].version == 8


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_pin_does_not_affect_training(optimizer: OptimizerSpec) -> None:
    pinned, plain = opened(optimizer), opened(optimizer)
    apply_for_status(pinned, pin(2))
    for step in range(5):
        apply_step(pinned, step)
        apply_step(plain, step)
    assert [state(pinned, block) for block in range(3)] == [state(plain, block) for block in range(3)]


def test_unpin_frees_memory_and_rejects_a_delayed_pin_command() -> None:
    """After unpinning, the shard returns to its original size. The old pin number is rejected, but a new one works."""
    machine = opened(adam(0.5))
    before = machine.size_bytes()
    apply_for_status(machine, pin(0))
    assert machine.size_bytes() == before + 3 * 4 * (3 * ELEMENTS - 100)
    assert apply_for_status(machine, unpin()).changed
    assert machine.shards[MODEL].kept == [None] * 3
    assert machine.size_bytes() == before
    late = apply_for_status(machine, pin(0))
    assert (late.ok, late.reason) == (False, RejectReason.NUMBER)
    assert not apply_for_status(machine, unpin()).changed
    assert apply_for_status(machine, pin(4, 2)).changed


def test_pin_of_a_past_step_reports_the_earliest_possible_step() -> None:
    """One block has reached version 2. A pin at step 1 is rejected with that version, and a pin at step 2 succeeds."""
    machine = opened(sgd(0.5))
    spec = machine.shards[MODEL].info.create.spec
    apply_step(machine, 0)
    machine.apply(as_entry(update_command(spec, 0, 1)))  # The blocks are now at versions 1 and 2.
    late = apply_for_status(machine, pin(1))
    assert (late.ok, late.reason, late.highest_version) == (False, RejectReason.PASSED, 2)
    assert apply_for_status(machine, pin(2)).ok


def test_pin_can_move_only_to_a_later_step() -> None:
    """A pin moves from step 1 to step 3, and moving it back is rejected. After four steps, the retained state is
    from step 3.
    """
    machine = opened(sgd(0.5))
    apply_for_status(machine, pin(1))
    assert apply_for_status(machine, pin(3)).changed
    lower = apply_for_status(machine, pin(1))
    assert (lower.reason, lower.highest_version) == (RejectReason.PASSED, 3)
    for step in range(4):
        apply_step(machine, step)
    assert kept_state(machine, 0)[0] == 3


@pytest.mark.parametrize("steps", [0, 2, 3, 5])
def test_snapshot_preserves_the_pin(steps: int) -> None:
    """A snapshot is taken before, at or after the pinned step. The restored replica keeps the same pinned state as
    the original.
    """
    machine = opened(adam(0.5))
    apply_for_status(machine, pin(2))
    for step in range(steps):
        apply_step(machine, step)
    chunks = [memoryview(bytes(chunk)) for chunk in snapshots.dump(tuple(machine.shards.values()), CopyOnWriteCost())]
    restored = ShardMachine(1)
    restored.restore(iter(chunks))
    for step in range(steps, 6):
        apply_step(machine, step)
        apply_step(restored, step)
    for block in range(3):
        assert kept_state(restored, block) == kept_state(machine, block)
        assert state(restored, block) == state(machine, block)


def test_pinned_weights_and_optimizer_state_can_be_pulled() -> None:
    """At version 5, all arrays of pinned version 2 are readable until the pin ends. The optimizer state of an
    unpinned version is not readable.
    """
    node, spec = started(optimizer=adam(0.5))
    node.log.add(pin(2), *(update_command(spec, block, step) for step in range(5) for block in range(3)))
    node.apply()

    def read(version: int, part: int) -> Value:
        want = BlockRead(model=MODEL, generation=1, placement_epoch=PLACEMENT, block=1, version=version, part=part)
        result = node.leader.read(want, lambda: None)
        assert isinstance(result, Value)
        return result

    kept = node.machine.shards[MODEL].kept[1]
    assert kept is not None
    for part, array in enumerate((kept.weights, *kept.slots)):
        value = read(2, part)
        assert value.scalars == kept.scalars != (1.0, 1.0)
        assert np.array_equal(np.frombuffer(value.payload, np.float32), array)
    for version, part, reason in ((1, 0, Reason.GONE), (5, 1, Reason.GONE), (2, 3, Reason.INVALID)):
        with pytest.raises(Refusal) as raised:
            read(version, part)
        assert raised.value.reason is reason
    node.log.add(unpin())
    node.apply()
    with pytest.raises(Refusal) as raised:
        read(2, 0)
    assert raised.value.reason is Reason.GONE
