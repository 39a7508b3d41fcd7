"""A shard with an embedding table: multi-entry updates, holds, pins, snapshots, corruption and invalid frames."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.storage.errors import StorageFull
from paramserver.numerics.codecs import Codec
from paramserver.numerics.tables.keys import hashed
from paramserver.numerics.tables.pages import Page
from paramserver.server.reads.local_rows import LocalRows
from paramserver.server.rpc.lookup import Lookup
from paramserver.server.shard.leader import streams
from paramserver.server.shard.machine.commands import (
    EditRows,
    Edits,
    FenceEdits,
    HoldShard,
    PinShard,
    ReviseTables,
    SetRate,
    SetView,
    UnpinShard,
    encode,
)
from paramserver.server.shard.machine.kinds import decode
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import Duplicate, RejectReason, Stored, Updated
from paramserver.server.shard.machine.tables.commands import encode_rows
from paramserver.server.shard.machine.tables.store import frozen
from paramserver.server.shard.options import LeaderOptions
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import PushKind
from tests.unit.server.shard.kit import EPOCH, GROUP, MODEL, Log, Node, Rank, as_entry, flip, update_command, view_of
from tests.unit.server.shard.table_state import (
    COMPAT,
    PART,
    SPEC,
    leading,
    load_command,
    opened_log,
    push,
    revised,
    row_frames,
    values,
)

MODEL_FIELDS = {"model": MODEL, "generation": 1}


def pieces(value: float = 1.0) -> list[memoryview]:
    """Return the three log entries (pieces) of the table's update for step 0."""
    node = leading()
    push(Rank(node, SPEC), 0, row_frames(0, value))
    return [entry.payload for entry, _ in node.log.pending[1:]]


def apply_for_types(node: Node, *payloads) -> list[type]:
    return [type(node.machine.apply(as_entry(payload))) for payload in payloads]


def train(node: Node, steps: range) -> None:
    rank = Rank(node, SPEC)
    for step in steps:
        push(rank, step)
        node.settle()


def test_pieces_are_applied_atomically_in_any_order():
    """Three pieces arrive out of order and with duplicates. The rows change once, when the last missing piece
    arrives.
    """
    node, (first, second, third) = leading(), pieces()
    assert apply_for_types(node, third, third, first) == [Stored] * 3
    assert values(node) == {0}
    assert apply_for_types(node, second, second) == [Updated, Duplicate]
    assert (values(node), values(node, version=0)) == ({-1}, {0})


def test_pieces_of_a_new_attempt_replace_an_incomplete_update():
    """Pieces of two different gradients are never mixed. A view change also prevents the old update from completing."""
    node, old, new = leading(), pieces(1.0), pieces(2.0)
    assert apply_for_types(node, *old[:2], new[2], *new[:2]) == [Stored] * 4 + [Updated]
    assert values(node) == {-2}
    node = leading()
    apply_for_types(node, *old[:2], encode(SetView(**MODEL_FIELDS, view=view_of(SPEC, 2))))
    assert node.machine.apply(as_entry(old[2])).reason is RejectReason.VIEW


def test_a_busy_log_and_a_hold_delay_all_pieces():
    """An update is blocked by a busy log and then by a hold. All its pieces are proposed again and applied at the
    new rate.
    """
    node = leading()
    rank, node.log.busy = Rank(node, SPEC), True
    push(rank, 0)
    node.log.busy = False
    node.log.add(HoldShard(**MODEL_FIELDS, number=1, step=0))
    node.apply()
    node.settle()
    assert node.versions() == [0, 0]
    node.log.add(SetRate(**MODEL_FIELDS, number=1, step=0, learning_rate=0.125))
    node.apply()
    assert len(node.log.pending) == 1 + 3
    node.settle()
    assert (rank.replies.seen, values(node)) == ([(0, 1, "APPLIED"), (PART, 1, "APPLIED")], {-0.25})


def with_payload(frame, payload):
    return replace(frame, payload=payload, crc=crc32c(payload), more=False)


@pytest.mark.parametrize(
    ("change", "reason", "expected_text"),
    [
        (lambda frames: [replace(frames[0], crc=1), *frames[1:]], Reason.CHECKSUM, "CRC32C"),
        (lambda frames: [frames[0], frames[2]], Reason.INVALID, "has a length of"),
        (lambda frames: [frames[0], replace(frames[1], step=1)], Reason.INVALID, "the rest of the same gradient"),
        (lambda frames: [replace(frames[0], block=0)], Reason.INVALID, "a block in one frame"),
        (lambda frames: [replace(frames[0], block=2)], Reason.NOT_FOUND, "in this group"),
        (lambda frames: [replace(frames[0], codec=Codec.BF16)], Reason.INVALID, "FP32 for the rows"),
        (lambda frames: [with_payload(frames[0], b"")], Reason.INVALID, "cannot hold the lengths"),
        (lambda frames: [frames[0]] * 5, Reason.TOO_LARGE, "bytes per step"),
        (lambda _: row_frames(0, np.nan), Reason.NON_FINITE, "from rank 0 in table 'ids'"),
    ],
)
def test_a_bad_contribution_is_rejected_and_can_be_sent_again(monkeypatch, change, reason, expected_text):
    """Each kind of invalid frame gets a specific error and leaves the table's version unchanged. A valid retry is
    applied once.
    """
    monkeypatch.setattr(streams, "CONTRIBUTION_BYTES_MAX", 4 * SPEC.block_bytes)
    node, frames = leading(), change(row_frames(0))
    rank = Rank(node, SPEC)
    push(rank, 0, frames)
    node.settle()
    assert (rank.replies.refusal.reason, node.versions()) == (reason, [1, 0])
    assert expected_text in rank.replies.refusal.message
    train(node, range(1))
    assert values(node) == {-1}


def test_malformed_commands_change_nothing():
    """Row commands with a wrong piece count, piece number or block are rejected as MALFORMED, as are a truncated
    command and a dense update. The table does not change.
    """
    node, piece = leading(), decode(pieces()[0])
    for payload in (
        encode_rows(replace(piece, pieces=1)),
        encode_rows(replace(piece, piece=3)),
        encode_rows(replace(piece, block=0)),
        encode_rows(piece)[:100],
        encode(update_command(SPEC, PART, 0, kind=PushKind.GRADIENT, values=None)),
    ):
        assert node.machine.apply(as_entry(payload)).reason is RejectReason.MALFORMED
    assert (node.versions(), values(node)) == ([0, 0], {0})


def test_only_the_rows_of_the_opening_epoch_count():
    """Rows loaded in an older initialization epoch are discarded. A load after the model opens is rejected."""
    loads = [load_command(1, 1.0, EPOCH - 1), load_command(2, 2.0), load_command(3, 3.0, EPOCH - 1)]
    node = leading(opened_log(*loads))
    assert values(node, [1, 2, 3]) == {0, 2}
    assert node.machine.apply(as_entry(load_command(4, 4.0))).reason is RejectReason.ALREADY_OPEN
    assert values(leading(opened_log(loads[0])), [1]) == {0}


def deletion(key: int, fences: int | None = None) -> EditRows:
    page = Page(np.empty(0, np.uint64), np.empty(0, np.int64), np.empty((0, 64), np.float32), hashed(np.array([key])))
    return EditRows(**MODEL_FIELDS, table=0, page=page.encode(), edit_id=b"one", after=0, fences=fences)


def delete(node, key: int) -> None:
    node.log.add(deletion(key))


def test_the_stored_fence_gives_the_stored_snapshot():
    (machine := ShardMachine(GROUP)).restore(iter([memoryview((COMPAT / "shard-9.snapshot").read_bytes())]))
    fence = (COMPAT / "shard-fence.command").read_bytes()
    assert decode(fence) == FenceEdits(**MODEL_FIELDS)
    assert machine.apply(as_entry(fence)).ok
    (stored := ShardMachine(GROUP)).restore(iter([memoryview((COMPAT / "shard-fenced.snapshot").read_bytes())]))
    assert stored.shards[MODEL].edits == machine.shards[MODEL].edits == Edits(1, 1, (b"first",), fences=1)


@pytest.mark.parametrize(("fences", "is_applied"), [(0, False), (1, True), (None, True)])
def test_a_fence_rejects_only_edits_that_were_prepared_before_it(fences, is_applied):
    """Clients before 0.12.0 send no number of fences."""
    (machine := ShardMachine(GROUP)).restore(iter([memoryview((COMPAT / "shard-fenced.snapshot").read_bytes())]))
    assert machine.apply(as_entry(deletion(3, fences))).ok == is_applied
    assert (machine.shards[MODEL].edits.count, machine.shards[MODEL].edits.fences) == (1 + is_applied, 1)


def test_a_pin_that_replaces_another_sees_a_deletion_at_the_same_step():
    train(node := leading(), range(1))
    node.log.add(PinShard(**MODEL_FIELDS, number=1, step=1))
    delete(node, 3)
    node.log.add(PinShard(**MODEL_FIELDS, number=2, step=1))
    node.apply()
    assert len(node.machine.shards[MODEL].pinned_views[0].page().hashes) == 39


def test_a_lookup_gets_no_pinned_rows_that_lack_an_edit():
    """The response would count the edit, so a reader would take the deleted row for current."""
    node = leading()
    node.log.add(PinShard(**MODEL_FIELDS, number=1, step=2))
    node.apply()
    train(node, range(5))
    assert values(node, version=2) == {-2}
    delete(node, 3)
    node.apply()
    assert values(node, version=2) is None


def test_the_changes_of_the_previous_step_include_a_later_deletion():
    """A copy reads the previous step while training is stalled in the middle of a step."""
    train(node := leading(), range(2))
    delete(node, 3)
    node.apply()
    assert len(node.machine.shards[MODEL].stores[0].previous_view(1).page(since=1).evicted) == 1


def test_a_pin_keeps_its_version_until_it_ends():
    """Pinned version 2 is still readable after five steps. Unpinning releases it."""
    node = leading()
    node.log.add(PinShard(**MODEL_FIELDS, number=1, step=2))
    node.apply()
    train(node, range(5))
    assert [values(node, version=version) for version in (1, 2, 3, 4)] == [None, {-2}, None, {-4}]
    node.log.add(UnpinShard(**MODEL_FIELDS, number=1))
    node.apply()
    assert (values(node, version=2), node.machine.shards[MODEL].stores[0].views) == (None, [])


@pytest.mark.parametrize("edited", [False, True])
def test_a_restored_replica_serves_a_pin_only_if_no_edit_may_have_followed_it(edited):
    train(node := leading(), range(1))
    node.log.add(PinShard(**MODEL_FIELDS, number=1, step=1))
    if edited:
        delete(node, 3)
    node.apply()
    other = Node(Log())
    other.machine.restore(iter([memoryview(bytes(chunk)) for chunk in node.machine.snapshot()]))
    shard = other.machine.shards[MODEL]
    assert [len(view.page().hashes) for view in shard.pinned_views] == ([] if edited else [40])
    other.machine.apply(as_entry(PinShard(**MODEL_FIELDS, number=2, step=1)))
    assert len(shard.pinned_views[0].page().hashes) == 40 - edited


def test_a_snapshot_shows_its_step_while_training_continues():
    """A snapshot starts at version 2 and is read two steps later. It restores version 2."""
    node, other = leading(), Node(Log())
    train(node, range(2))
    chunks = node.machine.snapshot()
    train(node, range(2, 4))
    other.machine.restore(iter([memoryview(bytes(chunk)) for chunk in chunks]))
    assert (other.versions(), values(other), values(other, version=1)) == ([2, 2], {-2}, {-1})
    node.machine.snapshot()
    node.machine.end_snapshot()
    assert node.machine.shards[MODEL].stores[0].views == []


def test_snapshot_fails_without_spill_space_and_training_continues(monkeypatch, tmp_path):
    """A step runs during a snapshot whose temporary directory is missing. The snapshot raises StorageFull, and the
    rows include the step.
    """
    monkeypatch.setattr(frozen, "MEMORY_BYTES", 0)
    node = Node(opened_log())
    node.machine._spill = tmp_path / "missing"
    node.lead()
    train(node, range(1))
    chunks = node.machine.snapshot()
    train(node, range(1, 2))
    with pytest.raises(StorageFull, match="temporary file"):
        list(chunks)
    assert values(node) == {-2}


@pytest.mark.parametrize("trains", [False, True], ids=["scrubbed", "updated"])
def test_a_replica_with_a_corrupt_row_stops_serving(trains):
    """A bit flips in a follower's row. Scrubbing or the next digest comparison detects it, and only that replica is
    distrusted.
    """
    log, options = opened_log(), LeaderOptions(scrub_period_ms=1000)
    leader, *followers = (Node(log, replica, options=options, voters=(1, 2, 3)) for replica in (1, 2, 3))
    leader.lead()
    for step in range(1 + trains):
        train(leader, range(step, step + 1))
        for follower in followers:
            follower.leader.leader_changed(1, 1)
            follower.apply()
            leader.leader.noted(follower.replica, follower.leader.note())
        if step == 0:
            flip(followers[0].machine.shards[MODEL].stores[0].arrays.values[7])
    for replica, note in leader.reports:
        followers[replica - 2].leader.noted(1, note)
    for now_ms in () if trains else (0, 1000):
        for node in (leader, *followers):
            node.leader.tick(now_ms)
    (reason,) = followers[0].distrusted
    assert (
        "a majority of the replicas has a different digest" if trains else "rows of table 'ids' changed in memory"
    ) in reason
    assert leader.distrusted == followers[1].distrusted == []


def test_the_stored_commands_and_snapshot_give_the_same_state():
    """The format 6 log and snapshot both stop in the middle of an update. The remaining pieces complete it in either
    case.
    """
    data, payloads = (COMPAT / "shard-6.commands").read_bytes(), []
    while data:
        end = 4 + int.from_bytes(data[:4], "little")
        payloads, data = [*payloads, data[4:end]], data[end:]
    replayed, restored, snapshot = Node(Log()), Node(Log()), (COMPAT / "shard-6.snapshot").read_bytes()
    apply_for_types(replayed, *payloads[:-2])
    restored.machine.restore(iter([memoryview(snapshot)]))
    assert b"".join(map(bytes, restored.machine.snapshot())) == snapshot.replace(b"PSSHARD\x06", b"PSSHARD\x0a")
    for node in (replayed, restored):
        assert (node.versions(), values(node), values(node, [99])) == ([2, 1], {-1}, {5})
        assert apply_for_types(node, *payloads[-2:]) == [Stored, Updated]
        assert values(node) == {-2}
    assert snapshot.startswith(b"PSSHARD\x06")


def test_revised_tables_have_their_own_snapshot_format():
    node, snapshot = Node(Log()), (COMPAT / "shard-8.snapshot").read_bytes()
    node.machine.restore(iter([memoryview(snapshot)]))
    assert snapshot.startswith(b"PSSHARD\x08")
    assert [(store.spec.max_rows, store.revised) for store in node.machine.shards[MODEL].stores] == [(200, True)]
    assert values(node, [99]) == values(revised(), [99]) == {5}


@pytest.mark.parametrize(("max_rows", "ok"), [((100,), True), ((5,), True), ((), False), ((2**40,), False)])
def test_a_revision_that_changes_nothing_does_not_mark_the_shard(max_rows, ok):
    node = leading()
    assert node.machine.apply(as_entry(ReviseTables(**MODEL_FIELDS, max_rows=max_rows))).ok == ok
    assert not node.machine.shards[MODEL].info.create.revised


def test_a_follower_that_is_far_behind_rejects_a_lookup_instead_of_waiting():
    """A follower at version 0 receives a lookup for version 5. It fails with NOT_READY and reports both versions."""
    follower = Node(opened_log())
    follower.log.commit()
    follower.apply()
    request = pb.LookupRequest(group=GROUP, **MODEL_FIELDS, block=PART, version=5)
    with pytest.raises(Refusal, match="at version 0, far behind 5") as raised:
        asyncio.run(anext(Lookup(request, LocalRows(None, {GROUP: follower.leader}, None), None).frames(None)))
    assert raised.value.reason is Reason.NOT_READY
