"""The stored formats of named tables."""

from pathlib import Path

from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.worker.checkpoint import files

COMPAT = Path(__file__).resolve().parents[1] / "compat"


def test_a_checkpoint_of_version_7_has_the_users_keys():
    (table,) = files.read(COMPAT / "checkpoint-7.npz").tables
    assert {one.spec.name: one.columns["keys"].read(0, 9).tolist() for one in table.members} == {"a": [], "b": [5]}


def test_a_snapshot_of_format_9_remembers_its_edits():
    (machine := ShardMachine(1)).restore(iter([memoryview((COMPAT / "shard-9.snapshot").read_bytes())]))
    (shard,) = machine.shards.values()
    assert (shard.edits.count, shard.edits.recent, shard.stores[0].counters.evicted) == (1, (b"first",), 1)
