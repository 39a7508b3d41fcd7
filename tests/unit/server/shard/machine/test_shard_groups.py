"""The stored formats of a model with parameter groups, against files that were written when they were introduced."""

from __future__ import annotations

from collections import Counter, deque
from pathlib import Path

import numpy as np
import pytest

from paramserver.errors import InvalidArgument
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.wire.records import Record
from paramserver.worker import plain_data
from paramserver.worker.checkpoint import files
from tests.unit.server.shard.grouped_state import SPEC, built, checkpoint

COMPAT = Path(__file__).resolve().parents[4] / "compat"


def from_commands() -> ShardMachine:
    data, payloads = (COMPAT / "shard-4.commands").read_bytes(), []
    while data:
        end = 4 + int.from_bytes(data[:4], "little")
        payloads.append(data[4:end])
        data = data[end:]
    return built(payloads)


def from_snapshot() -> ShardMachine:
    machine = ShardMachine(1)
    machine.restore(iter([memoryview((COMPAT / "shard-4.snapshot").read_bytes())]))
    return machine


@pytest.mark.parametrize("read", [from_commands, from_snapshot])
def test_stored_commands_and_snapshots_give_the_complete_state(read):
    """Replaying the format 4 log and restoring its snapshot both give the expected weights, optimizer state and
    per-rank values.
    """
    machine = read()
    shard = machine.shards[1]
    assert shard.info.create.spec == SPEC
    assert shard.block_versions[0].weights.tolist() == [-0.25, 0.0] + [-0.5] * 298
    assert shard.private[0].scalars == (1000.0, 1, 0, *[1] * 298)
    assert (shard.block_versions[1].weights.tolist(), shard.private[1].slots) == ([1, 1], ())
    assert [block.norm for block in shard.block_versions] == [1000.0, 1000.0]
    assert shard.values.records == (Record("tracked", 0, 0, b"state"),)
    assert shard.values.gathered[0, "loss"].values == {0: b"value"}
    stored = (COMPAT / "shard-4.snapshot").read_bytes()
    assert b"".join(map(bytes, machine.snapshot())) == stored.replace(b"PSSHARD\x04", b"PSSHARD\x0a")


def test_stored_format_2_checkpoint_is_readable():
    actual, expected = files.read(COMPAT / "checkpoint-2.npz"), checkpoint()
    assert (actual.spec, actual.step, actual.records) == (expected.spec, 3, expected.records)
    np.testing.assert_equal(
        (actual.weights, actual.slots, actual.scalars), (expected.weights, expected.slots, expected.scalars)
    )


def test_plain_data_keeps_values_and_types():
    value = {1: (2**70, -0.0, None), (2, "é"): [b"\0", {3}, Counter([5, 5]), deque([1], 4), np.float32(1.5), np.inf]}
    assert repr(plain_data.loads(plain_data.dumps(value, "value", 1000))) == repr(value)
    value[1] = value
    with pytest.raises(InvalidArgument, match="contains itself"):
        plain_data.dumps(value, "value", 1000)
