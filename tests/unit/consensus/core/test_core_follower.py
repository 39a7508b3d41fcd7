"""A follower acknowledges only entries that are durable and verified against the current leader's log.

Covers these bugs: truncate_on_append, ack_before_flush, late_acknowledgement.
"""

import pytest

from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import AppendRequest, Configuration, Entry, EntryKind
from paramserver.consensus.core.raft import RaftConfig
from tests.unit.consensus.core.harness import (
    AppendResponse,
    HeartbeatResponse,
    Host,
    entry,
    follower,
    log_of,
    meta,
    of,
    offer,
    only,
)

pytestmark = pytest.mark.usefixtures("scripted_protocol")


def test_entries_are_acknowledged_only_once_durable() -> None:
    host = follower(1, term=1)
    # Entry 1 matches and is already durable, so it is acknowledged immediately.
    assert only(AppendResponse, host.append(entry(1, 2), after=(1, 1))).match_index == 1
    response = only(AppendResponse, host.persist())
    assert (response.rejected, response.match_index, response.to) == (False, 2, 1)


def test_duplicate_append_is_not_acknowledged_until_durable() -> None:
    host = follower(1, term=1)
    host.append(entry(1, 2), after=(1, 1))
    assert of(AppendResponse, host.append(entry(1, 2), after=(1, 1))) == []
    assert only(AppendResponse, host.persist()).match_index == 2


def test_empty_append_does_not_acknowledge_pending_write() -> None:
    host = follower(1, term=1)
    host.append(entry(1, 2), after=(1, 1))
    assert of(AppendResponse, host.append(after=(1, 2))) == []
    assert only(AppendResponse, host.persist()).match_index == 2


def test_heartbeat_response_reports_only_durable_entries() -> None:
    host = follower(1, term=1)
    host.append(entry(1, 2), after=(1, 1))
    assert only(HeartbeatResponse, host.heartbeat()).match_index == 1
    host.persist()
    assert only(HeartbeatResponse, host.heartbeat()).match_index == 2


def test_heartbeat_response_omits_entries_unverified_in_this_term() -> None:
    """The match index is 0 until an append from the current leader confirms a matching prefix."""
    host = follower(1, 1, term=2)
    assert only(HeartbeatResponse, host.heartbeat()).match_index == 0
    host.append(after=(1, 1))
    assert only(HeartbeatResponse, host.heartbeat()).match_index == 1


def test_unverified_log_suffix_is_not_acknowledged() -> None:
    host = follower(1, 1, 1, term=2)
    response = only(AppendResponse, host.append(after=(1, 1)))
    assert (response.match_index, response.last_index) == (1, 3)


def test_short_duplicate_deletes_nothing_acknowledged() -> None:
    """A follower with three entries receives a duplicate of the first and keeps all three (bug: truncate_on_append)."""
    host = follower(term=1)
    host.append(*log_of(1, 1, 1))
    host.persist()
    host.append(*log_of(1))
    host.persist()
    assert host.terms() == [1, 1, 1]
    assert only(HeartbeatResponse, host.heartbeat()).match_index == 3
    assert len(host.disk.entries) == 3


def test_conflict_index_stays_above_acknowledged_index() -> None:
    """A follower acknowledges index 2 and then rejects an append at index 5. It must report conflict index 3,
    because the leader ignores rejections at or below the match index as stale.
    """
    host = follower(1, 1, 1, 1, 1, term=3)
    assert only(AppendResponse, host.append(after=(1, 2))).match_index == 2
    response = only(AppendResponse, host.append(entry(2, 5), after=(2, 4)))
    assert response.rejected
    assert response.conflict_index == 3


def test_each_durable_batch_is_acknowledged_separately() -> None:
    """Entries 2 and 3 are written in separate batches. The follower sends one acknowledgement as each batch becomes
    durable.
    """
    host = follower(1, term=1)
    host.append(entry(1, 2), after=(1, 1))
    host.append(entry(1, 3), after=(1, 2))
    assert len(host.writing) == 2
    assert only(AppendResponse, host.persist_one()).match_index == 2
    assert only(AppendResponse, host.persist_one()).match_index == 3
    assert host.drain() == []


def test_overwritten_batch_does_not_acknowledge_restored_entry() -> None:
    """Entry 2 is overwritten and then restored while all three writes are pending. Only the last write may
    acknowledge it (bug: late_acknowledgement).
    """
    host = follower(1, term=2)
    host.append(entry(2, 2), after=(1, 1), sender=1)
    host.append(entry(3, 2), after=(1, 1), sender=3, term=3)
    # The leader of term 4 has the entry of term 2 and nothing of term 3.
    host.append(entry(2, 2), after=(1, 1), sender=1, term=4)
    assert len(host.writing) == 3
    sent = host.persist_one()
    # Entry 2 of term 2 is on disk, but the next queued batch will overwrite it.
    assert all(response.match_index < 2 for response in of(AppendResponse, sent))
    assert host.core.status().flushed_index == 1
    sent = host.persist_one()
    assert all(response.match_index < 2 for response in of(AppendResponse, sent))
    assert only(AppendResponse, host.persist_one()).match_index == 2


def test_responses_wait_until_new_term_is_durable() -> None:
    host = follower(1, term=1)
    assert host.append(after=(1, 1), term=5) == []
    assert host.heartbeat(term=5) == []
    sent = host.persist()
    assert only(AppendResponse, sent).term == 5
    assert only(HeartbeatResponse, sent).term == 5


def test_pending_acknowledgement_is_dropped_when_leader_changes() -> None:
    host = follower(1, term=1)
    host.append(entry(1, 2), after=(1, 1), sender=1)
    host.heartbeat(sender=3, term=2)
    assert of(AppendResponse, host.persist()) == []


@pytest.mark.parametrize(
    ("terms", "after", "conflict"),
    [
        ((1, 1), (2, 5), (3, 0)),
        ((1, 1, 2, 2, 2), (3, 5), (3, 2)),
        ((), (1, 1), (1, 0)),
    ],
    ids=["too short", "another term", "empty"],
)
def test_append_rejection_reports_conflict_index_and_term(terms, after, conflict) -> None:  # type: ignore[no-untyped-def]
    host = follower(*terms, term=3)
    response = only(AppendResponse, host.append(entry(3, after[1] + 1), after=after))
    assert response.rejected
    assert (response.conflict_index, response.conflict_term) == conflict
    assert host.terms() == list(terms)


def test_commit_index_does_not_exceed_verified_prefix() -> None:
    host = follower(1, 1, 1, term=2)
    host.append(after=(1, 2), commit=3)
    assert host.core.status().commit_index == 2
    host.heartbeat(commit=3)
    assert host.core.status().commit_index == 2


def test_committed_entries_are_applied_only_once_locally_durable() -> None:
    host = follower(1, term=1, commit=1)
    host.append(entry(1, 2), entry(1, 3), after=(1, 1), commit=3)
    assert [log_entry.index for log_entry in host.applied] == [1]
    host.persist()
    assert [log_entry.index for log_entry in host.applied] == [1, 2, 3]
    assert host.core.status().applied_index == 3


def test_committed_bytes_per_ready_are_limited() -> None:
    """With a 25-byte limit, five committed 10-byte entries are returned in batches of two, two and one."""
    host = follower(term=1, config=RaftConfig(committed_bytes_max=25))
    for index in range(1, 6):
        host.core.step(
            host.message(
                AppendRequest,
                sender=1,
                previous_index=index - 1,
                previous_term=1 if index > 1 else 0,
                commit=0,
                entries=(entry(1, index, bytes(10)),),
            )
        )
    host.persist()
    host.core.step(host.message(AppendRequest, sender=1, previous_index=5, previous_term=1, commit=5))
    sizes = []
    while (ready := host.core.ready()) is not None:
        sizes.append(len(ready.committed))
    assert [size for size in sizes if size] == [2, 2, 1]


def test_stored_commit_index_covers_only_durable_entries() -> None:
    """The hard state must not mark replacement entries as committed before they are written. Otherwise, a crash
    between the two writes would mark the old entries as committed.
    """
    host = follower(1, 1, 1, term=2)
    host.append(entry(2, 2), entry(2, 3), after=(1, 1), commit=3)
    assert host.core.status().commit_index == 3
    hint = host.writing[0].hard_state
    assert hint is None or hint.commit <= 1


def test_conflict_with_committed_entry_is_fatal() -> None:
    host = follower(1, 1, term=2, commit=2)
    with pytest.raises(InvariantViolated, match="committed"):
        host.append(entry(2, 2), after=(1, 1))


def test_append_overlapping_compacted_prefix_is_accepted() -> None:
    """A follower compacted through index 3 receives entries 1 to 4. It skips the first three and acknowledges index
    4.
    """
    host = follower(1, 1, 1, term=1, commit=3)
    host.persist()
    host.core.compact(meta(3, 1), keep_from=4)
    host.append(*log_of(1, 1, 1, 1))
    assert only(AppendResponse, host.persist()).match_index == 4
    host.append(entry(1, 2), after=(1, 1))
    assert only(HeartbeatResponse, host.heartbeat()).match_index == 4


# --- snapshots ------------------------------------------------------------------------------------------------------


def test_snapshot_is_acknowledged_once_durable() -> None:
    """A follower receives a snapshot at index 10, then entry 11. It acknowledges the snapshot once it is durable,
    and applies the entry after the installation.
    """
    host = follower(1, 1, term=2)
    host.step(offer(host, meta(10, 2)))
    assert host.writing[0].install == meta(10, 2)
    assert (host.core.status().last_index, host.core.status().applied_index) == (10, 0)
    host.append(entry(2, 11), after=(2, 10), commit=11)
    assert host.applied == []
    assert only(AppendResponse, host.persist_one()).match_index == 10
    host.persist()
    assert [log_entry.index for log_entry in host.applied] == [11]
    assert (host.core.status().snapshot_index, host.core.status().applied_index) == (10, 11)


def test_nothing_is_applied_while_a_snapshot_is_being_installed() -> None:
    """Entry 11 is durable and committed, but is applied only once the host has installed the preceding snapshot."""
    host = follower(term=2)
    host.step(offer(host, meta(10, 2)))
    host.append(entry(2, 11), after=(2, 10), commit=11)
    while host.writing:
        host.core.persisted(host.writing.pop(0).persist_number)
    host.drain()
    assert host.applied == []
    host.core.installed(meta(10, 2))
    host.drain()
    assert [log_entry.index for log_entry in host.applied] == [11]


def test_snapshot_matching_log_only_advances_commit_index() -> None:
    """The log already contains the snapshot's last entry. The follower commits up to it and installs nothing."""
    host = follower(1, 1, 1, term=1)
    sent = host.step(offer(host, meta(2, 1)))
    assert host.writing == []
    assert only(AppendResponse, sent).match_index == 2
    assert [log_entry.index for log_entry in host.applied] == [1, 2]
    assert host.terms() == [1, 1, 1]


def test_old_snapshot_is_ignored() -> None:
    host = follower(1, 1, 1, term=1, commit=3)
    host.drain()
    host.step(offer(host, meta(2, 1)))
    assert host.writing == []
    assert host.core.status().commit_index == 3


def test_snapshot_configuration_is_adopted() -> None:
    """A follower adopts the voters of a snapshot, and drops a snapshot that has no voters."""
    host = follower(term=1)
    host.step(offer(host, meta(5, 1, Configuration((2, 1, 3)))))
    assert host.core.configuration.voters == (2, 1, 3)
    host.step(offer(host, meta(9, 1, Configuration(()))))
    assert host.core.dropped["bad_snapshot"] == 1


# --- startup checks and write batches -------------------------------------------------------------------------------


def test_startup_rejects_log_ahead_of_durable_term() -> None:
    """A term is persisted before its entries, so a later term in the log is invalid (bug: hard_state_not_durable)."""
    with pytest.raises(InvariantViolated, match="durable term"):
        follower(1, 2, term=1)


def test_startup_rejects_commit_index_beyond_log() -> None:
    with pytest.raises(InvariantViolated, match="committed"):
        follower(1, term=1, commit=2)


def test_completion_of_unknown_batch_is_fatal() -> None:
    with pytest.raises(InvariantViolated, match="issued"):
        Host().core.persisted(1)


def test_new_term_and_its_entries_are_written_in_one_batch() -> None:
    host = follower(1, term=1)
    host.append(entry(4, 2), after=(1, 1), term=4)
    (batch,) = host.writing
    assert batch.hard_state is not None
    assert (batch.hard_state.term, [log_entry.term for log_entry in batch.entries]) == (4, [4])


def test_payloads_are_passed_on_by_reference() -> None:
    host = follower(term=1)
    payload = memoryview(bytes(100))
    host.append(Entry(1, 1, EntryKind.NORMAL, payload, 0), commit=1)
    assert host.writing[0].entries[0].payload is payload
    host.persist()
    assert host.applied[0].payload is payload
