"""A shard snapshot holds the complete state (W6 snapshot-order) and is restored atomically."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from paramserver.consensus.core.interface import Configuration, SnapshotMeta
from paramserver.consensus.runtime.machine import MachineHost
from paramserver.consensus.storage.filesystem import OsFileSystem
from paramserver.consensus.storage.snapshots import SnapshotFiles
from paramserver.numerics.optimizers import OptimizerSpec, adam, momentum, sgd
from paramserver.server.shard.machine.errors import ShardSnapshotCorrupt
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.wire.frames import PushKind
from tests.unit.server.shard.kit import (
    GROUP,
    MODEL,
    as_entry,
    create_command,
    initial_command,
    machine_with,
    model_spec,
    opening_commands,
    update_command,
)


def trained(optimizer: OptimizerSpec, steps: int = 3) -> ShardMachine:
    spec = model_spec(optimizer=optimizer)
    machine = machine_with(opening_commands(spec))
    for step in range(steps):
        for block in range(3):
            machine.apply(as_entry(update_command(spec, block, step)))
    return machine


def stream(machine: ShardMachine) -> bytes:
    return b"".join(bytes(chunk) for chunk in machine.snapshot())


def cut(data: bytes, size: int) -> Iterator[memoryview]:
    return (memoryview(data)[start : start + size] for start in range(0, len(data), size))


@pytest.mark.parametrize("optimizer", [sgd(0.1), momentum(0.1), adam()], ids=["sgd", "momentum", "adam"])
@pytest.mark.parametrize("chunk_bytes", [7, 4096, 1 << 20])
def test_restored_replica_continues_bit_identically(optimizer: OptimizerSpec, chunk_bytes: int) -> None:
    """A snapshot is restored from chunks of any size. The next step gives the same digests on both replicas."""
    machine = trained(optimizer)
    restored = ShardMachine(GROUP)
    restored.restore(cut(stream(machine), chunk_bytes))
    assert stream(restored) == stream(machine)
    spec = model_spec(optimizer=optimizer)
    for block in range(3):
        command = as_entry(update_command(spec, block, 3))
        results = [replica.apply(command) for replica in (machine, restored)]
        assert results[0].digest == results[1].digest  # type: ignore[union-attr]
        assert results[0].crc == results[1].crc  # type: ignore[union-attr]


def test_snapshot_includes_current_and_previous_versions() -> None:
    """A shard at version 3 is restored from a snapshot. Every block has the original weights and checksums for
    versions 2 and 3.
    """
    machine = trained(sgd(0.1))
    restored = ShardMachine(GROUP)
    restored.restore(cut(stream(machine), 1000))
    for mine, theirs in zip(machine.shards[MODEL].block_versions, restored.shards[MODEL].block_versions, strict=True):
        for version in (2, 3):
            kept, copied = mine.at(version), theirs.at(version)
            assert kept is not None
            assert copied is not None
            assert kept[0].tobytes() == copied[0].tobytes()
            assert kept[1] == copied[1]


def test_a_skipped_step_keeps_one_buffer_for_both_versions() -> None:
    """A snapshot is taken after a skipped step. In the restored block, the current and previous weights are the same
    object.
    """
    spec = model_spec()
    machine = machine_with(opening_commands(spec))
    machine.apply(as_entry(update_command(spec, 0, 0, kind=PushKind.SKIP)))
    restored = ShardMachine(GROUP)
    restored.restore(cut(stream(machine), 1000))
    block = restored.shards[MODEL].block_versions[0]
    assert block.version == 1
    assert block.weights is block.previous


def test_snapshot_includes_a_partly_initialized_model() -> None:
    """Only block 1 is initialized, in epoch 4. The restored shard rejects values from epoch 3, and its block 0 is
    still empty.
    """
    spec = model_spec()
    machine = machine_with([create_command(spec), initial_command(spec, 1, epoch=4)])
    restored = ShardMachine(GROUP)
    restored.restore(cut(stream(machine), 100))
    for replica in (machine, restored):
        result = replica.apply(as_entry(initial_command(spec, 1, epoch=3)))
        assert result.reason == "EPOCH"  # type: ignore[union-attr]
    assert restored.shards[MODEL].block_versions[0].weights is None


@pytest.mark.parametrize("optimizer", [sgd(0.1), momentum(0.1), adam()], ids=["sgd", "momentum", "adam"])
def test_updates_during_a_snapshot_do_not_change_it(optimizer: OptimizerSpec) -> None:
    """Two steps are applied after the first chunk of a snapshot is read. The snapshot equals one from a replica
    without those steps.
    """
    machine, untouched = trained(optimizer), trained(optimizer)
    chunks = machine.snapshot()
    spec = model_spec(optimizer=optimizer)
    written = [bytes(next(chunks))]
    for step in (3, 4):
        for block in range(3):
            machine.apply(as_entry(update_command(spec, block, step)))
    written += [bytes(chunk) for chunk in chunks]
    assert b"".join(written) == stream(untouched)


def test_restoring_an_empty_snapshot_removes_all_shards() -> None:
    restored = trained(sgd(0.1))
    restored.restore(cut(stream(ShardMachine(GROUP)), 10))
    assert restored.shards == {}


def test_corrupt_snapshot_is_rejected_and_old_state_is_kept() -> None:
    """Truncated, extended, bit-flipped and random snapshots all raise ShardSnapshotCorrupt."""
    machine = trained(adam())
    data = stream(machine)
    keeper = trained(sgd(0.1))
    before = stream(keeper)
    random = np.random.default_rng(3)
    middle = len(data) // 2
    bad = [data[:-1], data + b"x", b"", data[:100], b"\0" + data[1:], data[:middle]]
    for place in (9, middle, len(data) - 3):
        bad.append(data[:place] + bytes([data[place] ^ 1]) + data[place + 1 :])
    bad += [random.bytes(500) for _ in range(20)]
    bad += [data[:60] + random.bytes(300) for _ in range(20)]
    for wrong in bad:
        with pytest.raises(ShardSnapshotCorrupt):
            keeper.restore(cut(wrong, 777))
    assert stream(keeper) == before


def test_undecodable_snapshot_is_reported_without_crashing_the_node(tmp_path: Path) -> None:
    """A snapshot file has valid checksums but truncated contents. The restore returns the problem instead of
    raising.
    """
    store = SnapshotFiles(OsFileSystem(), str(tmp_path))
    configuration = Configuration(voters=(1,))
    writer = store.create(GROUP, SnapshotMeta(index=5, term=1, configuration=configuration, snapshot_id="s5"))
    writer.write(stream(trained(sgd(0.1)))[:-3])
    meta = writer.commit()
    host = MachineHost(
        group=GROUP, machine=ShardMachine(GROUP), configuration=configuration, node=1, incarnation=1, load=tuple
    )
    unreadable = host.restore(store, meta)
    assert unreadable is not None
    assert "snapshot" in unreadable.problem
    assert not unreadable.damaged, "the file is intact, so this is not disk corruption"
