"""Loading shards from a checkpoint, and deleting shards (M1 ids-never-reused, M3 initial-values-once)."""

from __future__ import annotations

import struct
from dataclasses import replace
from typing import Any

import pytest

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.numerics.optimizers import OptimizerSpec, adam, momentum, sgd
from paramserver.server.shard.machine import snapshots
from paramserver.server.shard.machine.commands import (
    HEADER_BYTES,
    CheckpointOrigin,
    Command,
    CreateShard,
    DeleteShard,
    InitialBlock,
    OpenShard,
    SetView,
    decode,
    encode,
)
from paramserver.server.shard.machine.copy_on_write import CopyOnWriteCost
from paramserver.server.shard.machine.deleted_models import Deleted
from paramserver.server.shard.machine.errors import MalformedCommand
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import Rejected, RejectReason, StatusResult, Stored
from paramserver.server.shard.reads.blocks import BlockRead, Waiter
from paramserver.wire.frames import NEXT_WEIGHTS_PART, BlockStatus, PushKind
from tests.push_frames import PushFrame, as_run, decode_push, encode_push
from tests.unit.server.shard.kit import (
    EPOCH,
    MODEL,
    PLACEMENT,
    Log,
    Node,
    Rank,
    Replies,
    as_entry,
    create_command,
    hello,
    machine_with,
    model_spec,
    opening_commands,
    started,
    update_command,
    view_of,
)

OPTIMIZERS = [sgd(0.5), momentum(0.5), adam(0.5)]
STEPS = 4
RATES = ((2, 0.25), (6, 0.125))


def applied(machine: ShardMachine, command: Command) -> Any:
    return machine.apply(as_entry(command))


def trained(optimizer: OptimizerSpec) -> ShardMachine:
    """Return a shard that has trained for `STEPS` steps and has a pending learning rate change."""
    spec = model_spec(optimizer=optimizer)
    machine = machine_with([load_command(spec, 0), *parts(machine_with(opening_commands(spec))), *opening(spec)])
    for step in range(STEPS):
        apply_step(machine, step)
    return machine


def apply_step(machine: ShardMachine, step: int) -> None:
    spec = machine.shards[MODEL].info.create.spec
    for block in range(machine.shards[MODEL].info.layout.blocks):
        applied(machine, update_command(spec, block, step))


def load_command(spec: Any, step: int) -> CreateShard:
    return replace(create_command(spec), loaded=CheckpointOrigin(step, RATES))


def opening(spec: Any) -> list[Command]:
    return [
        OpenShard(model=MODEL, generation=1, epoch=EPOCH),
        SetView(model=MODEL, generation=1, view=view_of(spec)),
    ]


def parts(source: ShardMachine, *, epoch: int = EPOCH) -> list[InitialBlock]:
    """Return the shard's checkpoint as commands in upload order: the weights, and then each optimizer slot."""
    shard = source.shards[MODEL]
    arrays = [
        [(block.weights, own.scalars) for block, own in zip(shard.block_versions, shard.private, strict=True)],
        *[[(own.slots[slot].copy(), ()) for own in shard.private] for slot in range(shard.slots)],
    ]
    return [
        InitialBlock(
            model=MODEL,
            generation=1,
            epoch=epoch,
            block=block,
            elements=values.size,
            values=values,
            loaded=True,
            part=part,
            scalars=scalars,
        )
        for part, blocks in enumerate(arrays)
        for block, (values, scalars) in enumerate(blocks)
        if values is not None
    ]


def restored(machine: ShardMachine) -> ShardMachine:
    restored_machine = ShardMachine(machine.group)
    chunks = snapshots.dump(tuple(machine.shards.values()), CopyOnWriteCost(), machine.deleted)
    restored_machine.restore(iter([memoryview(bytes(chunk)) for chunk in chunks]))
    return restored_machine


@pytest.mark.parametrize("optimizer", OPTIMIZERS, ids=str)
def test_training_from_a_checkpoint_is_bit_identical(optimizer: OptimizerSpec) -> None:
    """A loaded shard and its source train four more steps and have equal digests after each."""
    source = trained(optimizer)
    spec = source.shards[MODEL].info.create.spec
    other = machine_with([load_command(spec, STEPS), *parts(source), *opening(spec)])
    assert [block.version for block in other.shards[MODEL].block_versions] == [STEPS] * 3
    for step in range(STEPS, STEPS + 4):  # the rate changes in between
        for machine in (source, other):
            apply_step(machine, step)
    left, right = ([block.digests[-1] for block in machine.shards[MODEL].block_versions] for machine in (source, other))
    assert left == right


@pytest.mark.parametrize("optimizer", OPTIMIZERS, ids=str)
def test_a_shard_opens_only_with_all_parts_of_one_epoch(optimizer: OptimizerSpec) -> None:
    """The shard cannot open until all weights and slots have arrived. A block from a newer epoch makes it incomplete
    again.
    """
    source = trained(optimizer)
    spec = source.shards[MODEL].info.create.spec
    machine = machine_with([load_command(spec, STEPS)])
    check = replace(opening(spec)[0], check_only=True)  # type: ignore[type-var]
    for part in parts(source):
        answer = applied(machine, check)
        assert (answer.ok, answer.reason) == (False, RejectReason.NOT_COMPLETE)
        assert isinstance(applied(machine, part), Stored)
        machine = restored(machine)  # The upload's progress must survive a snapshot.
    assert applied(machine, check).ok
    assert isinstance(applied(machine, parts(source, epoch=EPOCH + 1)[0]), Stored)
    assert applied(machine, check).reason is RejectReason.NOT_COMPLETE


def test_resent_weights_keep_the_loaded_optimizer_state() -> None:
    source = trained(adam(0.5))
    spec = source.shards[MODEL].info.create.spec
    sent = parts(source)
    machine = machine_with([load_command(spec, STEPS), *sent, sent[0], *opening(spec)])
    assert machine.shards[MODEL].info.is_open
    assert machine.shards[MODEL].private[0].slots[0].tobytes() == source.shards[MODEL].private[0].slots[0].tobytes()


def test_partly_applied_step_is_loaded_despite_repeated_commands() -> None:
    """Block 0 of the checkpoint is one step ahead. Both of its versions are restored, and further training matches
    the source.
    """
    source = trained(adam(0.5))
    shard = source.shards[MODEL]
    spec = shard.info.create.spec
    applied(source, update_command(spec, 0, STEPS))
    sent = parts(source)
    last = replace(sent[0], part=NEXT_WEIGHTS_PART, scalars=())
    sent[0] = replace(sent[0], values=shard.block_versions[0].previous)
    machine = machine_with([load_command(spec, STEPS), sent[0]])
    assert applied(machine, last).reason is RejectReason.NOT_COMPLETE
    for command in (*sent, last, sent[0], last, *opening(spec)):
        assert not isinstance(applied(machine, command), Rejected)
        machine = restored(machine)
    for step in (None, STEPS, STEPS + 1):
        for replica in (source, machine) if step else ():
            apply_step(replica, step)
        left, right = (
            [
                (block.digests[-1], block.at(block.version - 1)[1])
                for block in replica.shards[MODEL].block_versions[: step or 1]
            ]
            for replica in (source, machine)
        )
        assert left == right


def test_invalid_checkpoint_parts_are_rejected() -> None:
    """The shard rejects a slot before its weights, an unknown slot, missing scalars, and a mix of checkpoint and
    ordinary initial values.
    """
    source = trained(adam(0.5))
    spec = source.shards[MODEL].info.create.spec
    sent = parts(source)
    machine = machine_with([load_command(spec, STEPS)])
    wrong = {
        "a part before the weights": (sent[3], RejectReason.NOT_COMPLETE),
        "no such part": (replace(sent[3], part=3), RejectReason.MALFORMED),
        "numbers missing": (replace(sent[0], scalars=()), RejectReason.MALFORMED),
        "no checkpoint's": (replace(sent[0], loaded=False, scalars=()), RejectReason.MALFORMED),
    }
    for what, (command, reason) in wrong.items():
        result = applied(machine, command)
        assert isinstance(result, Rejected), what
        assert result.reason is reason, what
    plain = machine_with([create_command(spec)])
    assert applied(plain, sent[0]).reason is RejectReason.MALFORMED


def test_load_and_delete_commands_round_trip() -> None:
    """Load and delete commands decode to equal commands. Loaded blocks keep their part number, scalars and values."""
    spec = model_spec(optimizer=adam(0.5))
    source = trained(adam(0.5))
    for command in (load_command(spec, 5), DeleteShard(model=MODEL, generation=2, settled=9)):
        assert decode(encode(command)) == command
    for block in (parts(source)[0], parts(source)[-1]):
        decoded = decode(bytes(encode(block)))
        assert isinstance(decoded, InitialBlock)
        assert (decoded.part, decoded.scalars, decoded.loaded) == (block.part, block.scalars, True)
        assert decoded.values is not None
        assert decoded.values.tobytes() == block.values.tobytes()  # type: ignore[union-attr]


@pytest.mark.parametrize("count", [7, 2**31], ids=str)
def test_too_many_or_nan_scalars_in_the_header_are_rejected(count: int) -> None:
    """A block's header is edited to declare too many scalars, then to hold a NaN scalar. Decoding raises
    MalformedCommand both times.
    """
    raw = bytearray(encode(parts(trained(sgd(0.5)))[0]))
    struct.pack_into("<I", raw, 72, count)
    with pytest.raises(MalformedCommand):
        decode(bytes(raw))
    raw[72:76] = struct.pack("<I", 1)
    struct.pack_into("<d", raw, 80, float("nan"))
    with pytest.raises(MalformedCommand):
        decode(bytes(raw))
    assert HEADER_BYTES == 128


def test_leader_stores_uploaded_checkpoint_parts() -> None:
    """The weights and momentum of three blocks are stored. A slot that the optimizer does not have ends the stream."""
    source = trained(momentum(0.5))
    spec = source.shards[MODEL].info.create.spec
    node = Node(machine_log(load_command(spec, STEPS)))
    node.lead()
    replies = Replies()
    stream = node.leader.open_initialization(hello(initialization_epoch=EPOCH), replies)
    for part in parts(source):
        payload = memoryview(part.values.tobytes())  # type: ignore[union-attr]
        frame = PushFrame(
            block=part.block,
            kind=PushKind.INITIAL,
            part=part.part,
            scalars=part.scalars,
            payload=payload,
            crc=crc32c(payload),
        )
        assert decode_push(encode_push(frame)) == frame
        stream.offer(as_run(frame), lambda: None)
        node.settle()
    assert [frame.status for frame in replies.frames] == [BlockStatus.STORED] * 6
    bad = PushFrame(block=0, kind=PushKind.INITIAL, part=2, payload=payload, crc=crc32c(payload))
    stream.offer(as_run(bad), lambda: None)
    assert replies.refusal is not None
    assert (replies.refusal.reason, replies.refusal.field) == (Reason.INVALID, "part")


def machine_log(*commands: Command) -> Log:
    log = Log()
    log.add(*commands)
    return log


# --- deletion -------------------------------------------------------------------------------------------------------


def delete(settled: int = MODEL + 1) -> DeleteShard:
    return DeleteShard(model=MODEL, generation=1, settled=settled)


def test_deleted_shard_cannot_be_recreated() -> None:
    """Deletion frees the memory and is idempotent. A late create command for that ID is rejected, even after a
    snapshot restore.
    """
    spec = model_spec()
    machine = machine_with(opening_commands(spec))
    answer = applied(machine, delete())
    assert (answer.ok, answer.changed) == (True, True)
    assert not machine.shards
    assert machine.size_bytes() == 0
    assert applied(machine, delete()) == StatusResult(model=MODEL, ok=True)
    late = applied(machine, create_command(spec))
    assert (late.ok, late.reason) == (False, RejectReason.UNKNOWN_MODEL)
    assert applied(machine, update_command(spec, 0, 0)).reason is RejectReason.UNKNOWN_MODEL
    assert applied(machine, replace(create_command(spec), model=MODEL + 1)).ok
    assert applied(restored(machine), create_command(spec)).reason is RejectReason.UNKNOWN_MODEL


def test_deletion_does_not_block_creating_an_earlier_model() -> None:
    """A model with a lower ID is still being created when another is deleted. Its shard is accepted, because its ID
    is not yet settled.
    """
    spec = model_spec()
    machine = machine_with(opening_commands(spec))
    applied(machine, delete(settled=MODEL - 2))
    assert machine.deleted == Deleted(MODEL - 2, frozenset({MODEL}))
    assert applied(machine, replace(create_command(spec), model=MODEL - 1)).ok
    assert applied(machine, create_command(spec)).reason is RejectReason.UNKNOWN_MODEL
    applied(machine, DeleteShard(model=MODEL + 5, generation=1, settled=MODEL + 6))
    assert machine.deleted == Deleted(MODEL + 6, frozenset())


def test_a_deletion_of_an_earlier_generation_leaves_the_later_one() -> None:
    spec = model_spec()
    machine = machine_with([replace(create_command(spec), generation=2)])
    assert applied(machine, delete()).reason is RejectReason.GENERATION
    assert MODEL in machine.shards


def test_snapshot_in_progress_keeps_a_deleted_shard() -> None:
    """The shard is deleted after a snapshot starts. The snapshot contains it, and is charged for its memory until it
    is written.
    """
    machine = machine_with(opening_commands(model_spec(optimizer=momentum(0.5))))
    size = sum(
        own.slots[0].nbytes + seen.weights.nbytes
        for seen, own in zip(  # type: ignore[union-attr]
            machine.shards[MODEL].block_versions, machine.shards[MODEL].private, strict=True
        )
    )
    chunks = machine.snapshot()
    applied(machine, delete())
    assert machine.lent_bytes() == size
    old = ShardMachine(machine.group)
    old.restore(iter([memoryview(bytes(chunk)) for chunk in chunks]))
    assert MODEL in old.shards
    assert machine.lent_bytes() == 0
    machine.end_snapshot()


def test_workers_and_readers_of_a_deleted_model_get_not_found() -> None:
    """Deletion ends the open push stream and wakes the waiting reader. New reads and streams are rejected."""
    node, spec = started()
    rank = Rank(node, spec, 0)
    rank.push(0, 0)
    woken: list[int] = []
    want = BlockRead(model=MODEL, generation=1, placement_epoch=PLACEMENT, block=0, version=3)
    assert isinstance(node.leader.read(want, lambda: woken.append(1)), Waiter)
    node.log.add(delete())
    node.apply()
    assert rank.replies.refusal is not None
    assert (rank.replies.refusal.reason, rank.replies.refusal.field) == (Reason.NOT_FOUND, "hello.model")
    assert woken == [1]
    with pytest.raises(Refusal) as read:
        node.leader.read(want, lambda: None)
    assert read.value.reason is Reason.NOT_FOUND
    with pytest.raises(Refusal) as pushed:
        node.leader.open_stream(hello(1), Replies())
    assert pushed.value.reason is Reason.NOT_FOUND
    assert node.leader.drained()


def test_deletion_ends_an_initialization_stream() -> None:
    """A model is deleted while its initialization stream is open. The stream ends with NOT_FOUND."""
    spec = model_spec()
    node = Node(machine_log(create_command(spec)))
    node.lead()
    replies = Replies()
    node.leader.open_initialization(hello(initialization_epoch=EPOCH), replies)
    node.log.add(delete())
    node.apply()
    assert replies.refusal is not None
    assert replies.refusal.reason is Reason.NOT_FOUND


def test_update_and_deletion_in_one_batch_end_the_stream() -> None:
    node, spec = started(ranks=1)
    rank = Rank(node, spec, 0)
    node.log.add(*(update_command(spec, block, 0) for block in range(3)), delete())
    node.apply()
    assert rank.replies.refusal is not None
    assert rank.replies.refusal.reason is Reason.NOT_FOUND
