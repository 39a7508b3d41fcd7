"""Send the leader's log to its peers and track which entries they hold.

Invariants:

* A response counts only in the term in which it was sent (bug: late_acknowledgement).
* Entries in flight are not sent again. If a peer is silent, the leader sends it an empty request whose previous index
  refers to the last entry sent. The response shows which entries arrived (bug: resend_in_flight).
* Heartbeats carry no entries. The leader skips a peer's heartbeat only if the peer has heard from it since the previous
  heartbeat, through entries or through the heartbeat between their nodes (C1 timing).

Requests are built in `send_due`, when the host collects output, so proposals that arrive together are sent together.
"""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.core.errors import Busy, InvariantViolated
from paramserver.consensus.core.interface import (
    AppendRequest,
    AppendResponse,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatResponse,
    Message,
    Payload,
    ReplicaId,
    Role,
)
from paramserver.consensus.core.quorum import committed_index, has_quorum
from paramserver.consensus.core.replica.commit import Commit
from paramserver.consensus.core.replica.config import MIB
from paramserver.consensus.core.replica.durability import Durability
from paramserver.consensus.core.replica.log import payload_bytes
from paramserver.consensus.core.replica.progress import CONTACT_BEATS, Progress, ProgressState
from paramserver.consensus.core.replica.state import ReplicaState

STREAK = 16
STREAK_ANNOUNCE_MS = 250
UNTOLD_BYTES_MAX = 2 * MIB
"""When the next append request carries a commit, instead of an announcement of its own (C13 commits-ride-along).

An announcement is an empty request that only tells a peer the commit index. It costs almost as much as a small entry.
After `STREAK` announcements, the leader therefore waits up to `STREAK_ANNOUNCE_MS` for the next entry. If none arrives,
it sends the announcement and restarts the count.

Waiting would delay a reader on the peer, so a read request from the peer restarts the count too. It would also delay
a failover by the time to apply the entries, so the leader never waits with more than `UNTOLD_BYTES_MAX` of them.
"""


class Replication:
    __slots__ = (
        "_commit",
        "_durability",
        "_heartbeat_elapsed_ms",
        "_on_commit",
        "_on_round",
        "_quorum_elapsed_ms",
        "_state",
        "due",
        "noop_index",
        "progress",
        "quiesce",
        "round",
        "snapshots_due",
    )

    def __init__(
        self,
        state: ReplicaState,
        durability: Durability,
        commit: Commit,
        on_round: Callable[[int], None],
        on_commit: Callable[[], None],
    ) -> None:
        """`on_round` is called before each heartbeat round is sent, and `on_commit` after each new commit."""
        self._state = state
        self._durability = durability
        self._commit = commit
        self._on_round = on_round
        self._on_commit = on_commit
        self.quiesce = False
        """Whether heartbeats announce that the group may sleep. Only quiescence.py changes this."""
        self.progress: dict[ReplicaId, Progress] = {}
        self.stop()

    # --- beginning and end of leadership ----------------------------------------------------------------------------

    def start(self, round_trip_ms: int) -> None:
        """Begin leading: append a no-op of the new term and send heartbeats (Raft sections 5.2 and 8).

        The first responses may take as long as the votes did, so check-quorum starts `round_trip_ms` later. Otherwise,
        a distant replica could win each election and then step down, and so keep the others from electing a leader.
        """
        state = self._state
        self._quorum_elapsed_ms = -round_trip_ms
        after = state.log.last_index + 1
        self.progress = {peer: Progress(peer, next_index=after) for peer in state.membership.peers}
        self.noop_index = after
        state.log.append(Entry(state.term, after, EntryKind.NOOP, b"", 0))
        self.heartbeat()
        self.due = True

    def stop(self) -> None:
        self.progress = {}
        self.snapshots_due: list[ReplicaId] = []
        self.noop_index = 0
        self.round = 0
        """The latest heartbeat round of this term."""
        self._heartbeat_elapsed_ms = 0
        self._quorum_elapsed_ms = 0
        self.due = False
        """Whether `send_due` may have something to send."""

    def lost_quorum(self, elapsed_ms: int) -> bool:
        """Return whether a majority failed to respond within an election timeout (dissertation section 6.2).

        This is check-quorum. A leader that has lost its majority may have been replaced already, and must step down.
        """
        self._quorum_elapsed_ms += elapsed_ms
        if self._quorum_elapsed_ms < self._state.config.election_timeout_ms:
            return False
        self._quorum_elapsed_ms = 0
        alive = {peer for peer, progress in self.progress.items() if progress.contact}
        for progress in self.progress.values():
            progress.contact = False
        return not has_quorum(self._state.membership.configuration, alive | {self._state.me})

    def forget_contact(self) -> None:
        """Restart check-quorum after the leader has slept and received no ticks."""
        self._quorum_elapsed_ms = 0
        for progress in self.progress.values():
            progress.contact = False

    def confirmed_round(self) -> int:
        """Return the latest heartbeat round to which a quorum responded.

        This replica still led when it sent that round, because any newer leader would have needed a vote from that
        quorum. Forgetful replicas, which may have lost acknowledged entries, do not count.
        """
        rounds = {peer: progress.round for peer, progress in self.progress.items() if not progress.forgetful}
        rounds[self._state.me] = self.round
        return committed_index(self._state.membership.configuration, rounds)

    def reachable(self, replica: ReplicaId) -> bool:
        """Return whether the peer responded within the last election timeout."""
        progress = self.progress.get(replica)
        return progress is not None and progress.silence_ms < self._state.config.election_timeout_ms

    def held_by_all(self) -> int:
        """Return the index up to which every reachable peer durably holds the log."""
        held = self._state.log.last_index
        for progress in self.progress.values():
            if progress.silence_ms < self._state.config.election_timeout_ms:
                held = min(held, progress.match_index)
        return held

    # --- proposals --------------------------------------------------------------------------------------------------

    @property
    def uncommitted_bytes(self) -> int:
        """The payload size of the entries above the commit index, including entries of earlier terms."""
        return self._state.log.bytes_above(self._commit.index)

    def propose(self, payload: Payload, crc: int) -> tuple[int, int]:
        uncommitted, bytes_max = self.uncommitted_bytes, self._state.config.uncommitted_bytes_max
        if uncommitted and uncommitted + payload_bytes(payload) > bytes_max:
            raise Busy(uncommitted, bytes_max)
        return self.append(payload, crc, EntryKind.NORMAL)

    def append(self, payload: Payload, crc: int, kind: EntryKind) -> tuple[int, int]:
        """Append an entry without checking the limit on uncommitted bytes, and return its (term, index)."""
        state = self._state
        entry = Entry(state.term, state.log.last_index + 1, kind, payload, crc)
        state.log.append(entry)
        self.due = True
        return entry.term, entry.index

    # --- membership changes -----------------------------------------------------------------------------------------

    def reconfigured(self) -> None:
        """Start replicating to the new members of a configuration that was just appended.

        Removed members keep receiving entries until the configuration commits, so that they learn of their removal.
        """
        after = self._state.log.last_index + 1
        for peer in self._state.membership.peers:
            if peer not in self.progress:
                self.progress[peer] = Progress(peer, next_index=after)
        self.due = True

    def drop_removed(self) -> list[ReplicaId]:
        """Stop replicating to replicas that are no longer members, and return them."""
        removed = [peer for peer in self.progress if peer not in self._state.membership.members]
        for peer in removed:
            del self.progress[peer]
        self.snapshots_due = [peer for peer in self.snapshots_due if peer not in removed]
        return removed

    # --- time -------------------------------------------------------------------------------------------------------

    def tick(self, elapsed_ms: int, *, beat: bool | None = None, awaited: bool = True) -> None:
        """Advance the timers, and send heartbeats if they are due.

        See `Core.tick` for `beat`. `awaited` means that the leader needs heartbeat responses, to confirm a read or its
        own leadership. Every peer then gets a heartbeat.
        """
        config = self._state.config
        for progress in self.progress.values():
            progress.silence_ms += elapsed_ms
            if progress.window:
                progress.quiet_ms += elapsed_ms
                if progress.quiet_ms >= config.nudge_ms * min(4, 1 + progress.window_bytes // MIB):
                    self._nudge(progress)
            self._announce(progress, elapsed_ms)
        self._heartbeat_elapsed_ms += elapsed_ms
        due = self._heartbeat_elapsed_ms >= config.heartbeat_ms
        if due:
            self._heartbeat_elapsed_ms %= config.heartbeat_ms
        if due if beat is None else beat:
            # If a heartbeat is skipped, the peer may receive nothing for two heartbeat intervals. The leader therefore
            # skips heartbeats only if the interval is short compared with the election timeout.
            rare = 4 * config.heartbeat_ms > config.election_timeout_ms
            self.heartbeat(to_all=awaited or self.quiesce or rare)

    def _announce(self, progress: Progress, elapsed_ms: int) -> None:
        """Send the commit index if no other message has carried it for `announce_ms`."""
        if not self._untold(progress):
            progress.untold_ms = 0
            return
        progress.untold_ms += elapsed_ms
        waits = self._waits_for_entries(progress)
        if progress.untold_ms >= (STREAK_ANNOUNCE_MS if waits else self._state.config.announce_ms):
            progress.streak = 0 if waits else progress.streak + 1
            self._request(progress, progress.next_index - 1, ())

    def announcing(self) -> bool:
        """Return whether a commit must be announced before the next heartbeat is due."""
        for progress in self.progress.values():
            if self._untold(progress) and not self._waits_for_entries(progress):
                return True
        return False

    def note_reader(self, peer: ReplicaId) -> None:
        """Announce the next commits to the peer promptly, because it has a reader."""
        if (progress := self.progress.get(peer)) is not None:
            progress.streak = 0

    def _waits_for_entries(self, progress: Progress) -> bool:
        return progress.streak >= STREAK and self._state.log.bytes_above(progress.commit_sent) <= UNTOLD_BYTES_MAX

    def _untold(self, progress: Progress) -> bool:
        """Return whether the peer lacks the latest commit index and has no request in flight.

        While a request is in flight, the leader waits for the response before it announces the commit index.
        """
        idle = progress.state is ProgressState.REPLICATE and not progress.window
        return idle and progress.commit_sent < self._commit.index

    def heartbeat(self, *, to_all: bool = True) -> None:
        """Send a new round of heartbeats. Without `to_all`, skip the peers that do not need one."""
        self.round += 1
        self._on_round(self.round)
        for peer, progress in self.progress.items():
            if progress.beat(self._commit.index) or to_all:
                self._send_heartbeat(peer, progress)

    def tell_commit(self, peer: ReplicaId) -> None:
        """Send the peer a heartbeat of the current round, if it may lack the commit index."""
        if (progress := self.progress[peer]).commit_sent < self._commit.index:
            self._send_heartbeat(peer, progress)

    def _send_heartbeat(self, peer: ReplicaId, progress: Progress) -> None:
        state = self._state
        self._durability.send(
            Heartbeat(
                sender=state.me,
                to=peer,
                term=state.term,
                incarnation=state.incarnation,
                commit=min(self._commit.index, progress.match_index),
                round=self.round,
                quiesce=self.quiesce,
            )
        )

    def _nudge(self, progress: Progress) -> None:
        """Send a silent peer an empty request that follows all entries in flight. The response reveals any loss."""
        progress.quiet_ms = 0
        if self._state.log.term(progress.next_index - 1) is None:
            # The empty request must name the last entry that was sent, but that entry has been compacted. Go back to
            # probing instead.
            progress.probe(progress.match_index + 1)
            self.due = True
            return
        self._request(progress, progress.next_index - 1, ())

    # --- responses --------------------------------------------------------------------------------------------------

    def counts(self, message: Message) -> bool:
        """Return whether a response belongs to the current term (bug: late_acknowledgement).

        Example: B acknowledged entry 9 when A led term 2. A now leads term 4, and its entry 9 has been replaced.
        Counting the delayed response would commit an entry that B does not have.
        """
        return message.term == self._state.term

    def contact(self, replica: ReplicaId) -> bool:
        """Record that the peer still follows this leader. Return False if its state is unknown."""
        progress = self.progress.get(replica)
        if progress is None or not progress.answered or progress.forgetful:
            return False
        progress.silence_ms = 0
        progress.contact, progress.contact_beats = True, CONTACT_BEATS
        return True

    def handle_append_response(self, answer: AppendResponse) -> None:
        progress = self._progress_of_sender(answer)
        if progress is None:
            return
        if answer.rejected:
            if answer.conflict_index > progress.match_index:
                self.due |= progress.rejected(self._retry_index(progress, answer))
        self._matched(progress, answer.match_index, probed=not answer.rejected)

    def handle_heartbeat_response(self, answer: HeartbeatResponse) -> None:
        progress = self._progress_of_sender(answer)
        if progress is None:
            return
        progress.round = max(progress.round, min(answer.round, self.round))
        progress.unapplied = answer.unapplied
        progress.applied_index = answer.match_index - answer.unapplied
        if progress.state is ProgressState.PROBE and progress.probing:
            # The probe or its response may have been lost.
            progress.probing = False
            self.due = True
        self._matched(progress, answer.match_index, probed=False)

    def _progress_of_sender(self, answer: AppendResponse | HeartbeatResponse) -> Progress | None:
        if self._state.role is not Role.LEADER or not self.counts(answer):
            self._state.drop("stale_answer")
            return None
        if answer.match_index > self._state.log.last_index:
            self._state.drop("match_beyond_log")
            return None
        progress = self.progress.get(answer.sender)
        if progress is None:
            # The sender is being removed from the group. Replication to it ended under an earlier leader, so this
            # leader does not track its progress.
            self._state.drop("not_served")
            return None
        if progress.record_answer(forgetful=answer.forgetful):
            self.count()
            # `count` may have committed a configuration that removes this leader. If the leader then stepped down, it
            # no longer tracks any peer, so look up the progress again.
            return self.progress.get(answer.sender)
        return progress

    def _retry_index(self, progress: Progress, answer: AppendResponse) -> int:
        """Return the index to send next after a rejection, skipping a term per round trip (Raft section 5.3).

        The peer's entries from `conflict_index` up to the mismatch have terms of at most `conflict_term`, so this log's
        entries of higher terms cannot match them.

        Example: this log has terms [1, 1, 2, 3, 3], and the peer has [1, 1, 2, 2, 2]. The peer reports conflict index 3
        and conflict term 2. This log's term 2 ends at entry 3, so the leader retries from entry 4.
        """
        log = self._state.log
        if answer.conflict_term == 0:
            return answer.conflict_index
        after = log.start_of_term(answer.conflict_term + 1)
        if log.term(after - 1) != answer.conflict_term:
            after = min(after, answer.conflict_index)
        return after if after < progress.next_index else answer.conflict_index

    def _matched(self, progress: Progress, index: int, *, probed: bool) -> None:
        if not progress.matched(index, probed=probed):
            return
        self.due = True
        log = self._state.log
        if progress.state is ProgressState.SNAPSHOT and log.term(progress.match_index) is not None:
            progress.probe(progress.match_index + 1)
        if progress.match_index > self._commit.index:
            self.count()

    def count(self) -> None:
        """Commit the entries that a majority holds. Call this when entries become durable here or at a peer."""
        state, commit = self._state, self._commit
        matches = {peer: progress.match_index for peer, progress in self.progress.items() if not progress.forgetful}
        matches[state.me] = state.log.flushed
        if not commit.count(state.membership.configuration, matches, leader_term=state.term):
            return
        self.due = True
        self._on_commit()

    def restarted(self, replica: ReplicaId) -> None:
        """Reset a restarted peer, which may have lost entries that were in flight or not durable (C4 incarnations)."""
        progress = self.progress.get(replica)
        if progress is not None:
            progress.forget(self._state.log.last_index + 1)
            self.due = True

    def doubted(self, replica: ReplicaId) -> None:
        """Record that the peer may suspect that this leader has failed (C2 closed-connection).

        Only a heartbeat clears the suspicion, so the peer's next heartbeat must not be skipped.
        """
        progress = self.progress.get(replica)
        if progress is not None:
            progress.doubted_round = self.round

    def connected(self, replica: ReplicaId) -> None:
        """Find out what a peer holds after its connection reopens. The requests in flight were probably lost."""
        progress = self.progress.get(replica)
        if progress is None:
            return
        if progress.state is ProgressState.PROBE:
            progress.probing = False
            self.due = True
        elif progress.window:
            self._nudge(progress)

    def snapshot_sent(self, replica: ReplicaId, index: int, *, ok: bool) -> None:
        """Resume probing after a snapshot transfer. Only the peer's response proves that the snapshot is durable."""
        progress = self.progress.get(replica)
        if progress is None or progress.state is not ProgressState.SNAPSHOT:
            return
        progress.probe(index + 1 if ok else progress.match_index + 1)
        # After a failure, retry only when the peer responds to a heartbeat.
        progress.probing = not ok
        self.due = True

    # --- requests ---------------------------------------------------------------------------------------------------

    def send_due(self) -> None:
        """Send each peer the entries that its window has room for."""
        self.due = False
        for progress in self.progress.values():
            if progress.state is not ProgressState.REPLICATE or progress.next_index <= self._state.log.last_index:
                self._pump(progress)
            if not self._state.config.announce_ms and self._untold(progress):
                self._request(progress, progress.next_index - 1, ())

    def _pump(self, progress: Progress) -> None:
        log, config = self._state.log, self._state.config
        if progress.state is ProgressState.SNAPSHOT or (progress.state is ProgressState.PROBE and progress.probing):
            return
        if log.term(progress.next_index - 1) is None:
            progress.wait_for_snapshot()
            self.snapshots_due.append(progress.replica)
            return
        if progress.state is ProgressState.PROBE:
            entries = log.slice(progress.next_index, bytes_max=config.probe_bytes_max, at_least_one=False)
            progress.probe_sent(progress.next_index - 1 + len(entries))
            self._request(progress, progress.next_index - 1, entries)
            return
        while progress.next_index <= log.last_index:
            stored = progress.next_index <= log.unloaded
            bytes_max = config.inflight_stored_bytes_max if stored else config.inflight_bytes_max
            if progress.window_full(messages_max=config.inflight_messages_max, bytes_max=bytes_max):
                break
            previous = progress.next_index - 1
            request_bytes_max = config.catch_up_bytes_max if previous < self._commit.index else config.append_bytes_max
            entries = log.slice(progress.next_index, bytes_max=request_bytes_max)
            last_sent = previous + len(entries)
            progress.sent(last_sent, log.bytes_between(previous, last_sent))
            self._request(progress, previous, entries)

    def _request(self, progress: Progress, previous_index: int, entries: tuple[Entry, ...]) -> None:
        state = self._state
        previous_term = state.log.term(previous_index)
        if previous_term is None:
            raise InvariantViolated(f"a request to {progress.replica} would follow {previous_index}, which is not held")
        commit = self._commit.index
        progress.sent_index = max(progress.sent_index, previous_index + len(entries))
        progress.commit_sent = max(progress.commit_sent, min(commit, previous_index + len(entries)))
        self._durability.send(
            AppendRequest(
                sender=state.me,
                to=progress.replica,
                term=state.term,
                incarnation=state.incarnation,
                previous_index=previous_index,
                previous_term=previous_term,
                commit=commit,
                entries=entries,
            )
        )
