"""The state machine's check for room, and what it leaves of old log entries (T14 full-tables)."""

import random
from dataclasses import replace

import numpy as np
import pytest

import paramserver
from paramserver.admin.rescue_replay import ReplayedGroup
from paramserver.common.checksum import crc32c
from paramserver.model.spec import Mode
from paramserver.numerics.tables.batches import summed
from paramserver.numerics.tables.keys import distinct
from paramserver.server.shard.machine.batches import BUNDLES, encode_batch
from paramserver.server.shard.machine.commands import ReviseTables, encode
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import RejectedRows, Updated, each
from paramserver.server.shard.machine.tables.store.room import missing_rows
from paramserver.server.shard.machine.tables.store.row_store import RowStore
from paramserver.wire.table_frames import pack
from tests.push_frames import PushFrame
from tests.unit.server.shard import kit
from tests.unit.server.shard.table_state import COMPAT

TABLE = paramserver.table(1, paramserver.sgd(1.0), max_rows=10).named("ids")
SPEC = replace(kit.model_spec(ranks=3, blocks=1, mode=Mode.ASP), tables=(TABLE,))
CHECK_ROOM = ReviseTables(model=kit.MODEL, generation=1, max_rows=(10,), checks_room=True)


def batch_of(table, keys):
    return summed(table, distinct(np.array(keys)), np.ones((len(keys), 1), np.float32))


def machine_with(*commands):
    create, *opening = kit.opening_commands(SPEC)
    return kit.machine_with([replace(create, parts=1), *opening, *commands])


def bundle(machine, rank, keys):
    """Return the commands of a rank's first push."""
    info, payload = machine.shards[kit.MODEL].info, b"".join(pack([batch_of(TABLE, keys)]))
    (rows,) = kit.async_commands(info, rank, PushFrame(block=1, step=0, payload=payload, crc=crc32c(payload)))
    return encode(kit.update_command(SPEC, 0, 0, contributors=1 << rank, count=1)), rows


@pytest.mark.parametrize("seed", range(12))
def test_the_check_fails_exactly_if_the_step_would_drop_a_key(seed):
    source = random.Random(seed)
    rules = {"admit_after": 1 + seed % 2, "expire_after_steps": (None, 4, 9)[seed % 3], "buckets": (1, 8)[seed // 6]}
    table = paramserver.table(1, paramserver.sgd(1.0), max_rows=12, **rules).named("ids")
    store, outcomes = RowStore(table, range(table.buckets)), set()
    for _ in range(60):
        batch = batch_of(table, source.choices(range(40 * table.buckets), k=source.choice((1, 8 * table.buckets))))
        counts, rejected = store.filter.blocks.copy(), store.counters.rejected
        outcomes.add(is_full := missing_rows(store, [[batch]]) > 0)
        assert np.array_equal(store.filter.blocks, counts)
        store.apply([batch])
        assert is_full == (store.counters.rejected > rejected)
    assert outcomes == {False, True}


def test_an_entry_applies_only_the_bundles_that_fit():
    """Each bundle would fit alone. The second does not fit after the first, and its dense block is omitted too."""
    machine = machine_with(CHECK_ROOM)
    commands = [one for at, keys in enumerate((range(7), range(5, 12), range(10))) for one in bundle(machine, at, keys)]
    results = each(machine.apply(kit.as_entry(encode_batch(commands, BUNDLES))))
    assert [one.contributors for one in results if isinstance(one, RejectedRows)] == [0b010]
    shard = machine.shards[kit.MODEL]
    assert ([one.clocks for one in shard.block_versions], shard.stores[0].counters.rejected) == ([(1, 0, 1)] * 2, 0)


def test_a_rescue_omits_the_same_bundles_as_the_servers():
    machine, replayed = machine_with(CHECK_ROOM), ReplayedGroup(1, {})
    replayed.restore(iter([memoryview(b"".join(map(bytes, machine.snapshot())))]))
    commands = [one for at, keys in enumerate((range(7), range(5, 12), range(10))) for one in bundle(machine, at, keys)]
    replayed.apply(kit.as_entry(encode_batch(commands, BUNDLES)))
    assert [one.clocks for one in replayed.shards[kit.MODEL].block_versions] == [(1, 0, 1)] * 2


def test_an_entry_before_the_command_that_checks_room_still_drops_keys():
    machine = machine_with(replace(CHECK_ROOM, checks_room=False))
    assert isinstance(machine.apply(kit.as_entry(bundle(machine, 0, range(15))[1])), Updated)
    assert machine.shards[kit.MODEL].stores[0].counters.rejected == 5
    for command in (CHECK_ROOM, replace(CHECK_ROOM, checks_room=False)):  # The second is a late, older command.
        machine.apply(kit.as_entry(command))
    restored = ShardMachine(machine.group)
    restored.restore(iter([memoryview(b"".join(map(bytes, machine.snapshot())))]))
    assert isinstance(restored.apply(kit.as_entry(bundle(machine, 1, range(15))[1])), RejectedRows)


def test_a_snapshot_that_checks_room_has_a_format_that_older_servers_reject():
    machine, stored = ShardMachine(1), (COMPAT / "shard-checks-room.snapshot").read_bytes()
    machine.restore(iter([memoryview(stored)]))
    assert machine.shards[kit.MODEL].info.create.checks_room
    assert bytes(next(machine.snapshot()))[:8] == stored[:8] == b"PSSHARD\x0b"
