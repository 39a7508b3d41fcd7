"""Track how much of the leader's log one peer holds, and which requests to it are in flight.

The peer durably holds the log up to `match_index`, which is always below `next_index`. The match index decreases only
when the peer restarts (C4 incarnations). Entries in flight are not sent again (bug: resend_in_flight).

A peer is in one of three states:

* PROBE: the leader does not know where the logs agree, and sends one small request at a time.
* REPLICATE: the leader pipelines requests until the window of unacknowledged requests is full.
* SNAPSHOT: the peer's next entry was compacted. The leader sends no entries until the snapshot transfer ends.
"""

from __future__ import annotations

from collections import deque
from enum import IntEnum

from paramserver.consensus.core.interface import ReplicaId

CONTACT_BEATS = 3
"""The number of heartbeats that one confirmation can replace. Confirmations of a busy node arrive irregularly."""
REPORT_BEATS = 4
"""A live peer that has entries to apply gets every fourth heartbeat, to learn of commits and to report its progress."""


class ProgressState(IntEnum):
    PROBE = 1
    REPLICATE = 2
    SNAPSHOT = 3


class Progress:
    __slots__ = (
        "answered",
        "applied_index",
        "beat_index",
        "commit_sent",
        "contact",
        "contact_beats",
        "doubted_round",
        "forgetful",
        "match_index",
        "next_index",
        "probe_end",
        "probing",
        "promotion_index",
        "quiet_ms",
        "replica",
        "round",
        "sent_index",
        "silence_ms",
        "skipped_beats",
        "state",
        "streak",
        "unapplied",
        "untold_ms",
        "window",
        "window_bytes",
    )

    def __init__(self, replica: ReplicaId, *, next_index: int) -> None:
        self.replica = replica
        self.contact = False
        """Whether the peer has responded since the leader last checked its quorum, and is not forgetful.

        A peer is *forgetful* while it reports that it may have lost acknowledged entries.
        """
        self.silence_ms = 0
        """The time since the peer's last response, or since this leadership began."""
        self.round = 0
        """The latest heartbeat round of this leader to which the peer responded."""
        self.doubted_round = 0
        """The heartbeat round during which the peer last had reason to suspect that this leader had failed."""
        self.sent_index = next_index - 1
        """The highest index ever sent to the peer."""
        self.beat_index = next_index - 1
        """The value of `sent_index` when the last heartbeat was due."""
        self.commit_sent = 0
        """The highest commit index that the peer can have learned from the requests sent to it.

        A request announces commits only up to its own last index, even if the leader's commit index is higher.
        """
        self.forget(next_index)

    def forget(self, next_index: int) -> None:
        """Discard everything that the peer has reported, because a new term began or the peer restarted."""
        self.match_index = 0
        self.promotion_index = 0
        """The end of the log when this learner's promotion was postponed, or 0."""
        self.unapplied = 0
        """The number of entries that the peer had not applied at its last heartbeat response."""
        self.applied_index = 0
        self.contact_beats = 0
        """The number of heartbeats that the latest confirmation by the peer's node can still replace."""
        self.skipped_beats = 0
        self.answered = False
        """The peer has responded since it last started."""
        self.forgetful = False
        """The peer reports that it may have lost acknowledged entries, so it does not count towards quorums."""
        self.window: deque[tuple[int, int]] = deque()
        """The (last index, payload bytes) of each unacknowledged request, oldest first."""
        self.probe(next_index)

    def record_answer(self, *, forgetful: bool) -> bool:
        """Record a response. Return True if the peer has just stopped being forgetful, so that its log counts again.

        A peer stops being forgetful at most once between two restarts. If a response with `forgetful` set arrives after
        that, it was delayed in transit, so its flag is ignored.
        """
        recovers = self.forgetful and not forgetful
        self.forgetful = forgetful and (self.forgetful or not self.answered)
        self.answered = True
        self.silence_ms = 0
        self.contact |= not self.forgetful
        return recovers

    def beat(self, commit_index: int) -> bool:
        """Record that a heartbeat is due, and return whether this peer needs the heartbeat.

        The heartbeat is unnecessary if the peer has acknowledged entries that were sent since the last heartbeat was
        due, or if its node has confirmed this leadership. A forgetful peer always needs it. So does a peer that
        suspects the leader has failed, because only a heartbeat clears that suspicion (C2 closed-connection).
        """
        if self.applied_index < commit_index:
            self.skipped_beats += 1
        heard = self.match_index > self.beat_index or (self.contact_beats > 0 and self.skipped_beats < REPORT_BEATS)
        self.beat_index, self.contact_beats = self.sent_index, max(0, self.contact_beats - 1)
        if heard and self.state is ProgressState.REPLICATE and not self.forgetful and self.round > self.doubted_round:
            return False
        self.skipped_beats = 0
        return True

    def probe(self, next_index: int) -> None:
        self.state = ProgressState.PROBE
        self.next_index = max(next_index, self.match_index + 1)
        self.probing = False
        """A probe is in flight."""
        self.probe_end = 0
        """The index of the last entry in the probe. For an empty probe, this is the request's `previous_index`."""
        self.window.clear()
        self.window_bytes = 0
        self.quiet_ms = 0
        self.commit_sent = 0
        self.untold_ms = 0
        """How long the peer has gone without being told of the latest commit."""
        self.streak = 0
        """The number of requests that were sent only to announce the commit index.

        When the count reaches `replication.STREAK`, the leader waits for the next entry to carry the commit index.
        """

    def wait_for_snapshot(self) -> None:
        self.state = ProgressState.SNAPSHOT
        self.probing = False
        self.window.clear()
        self.window_bytes = 0

    def probe_sent(self, last_index: int) -> None:
        self.probing = True
        self.probe_end = last_index

    def sent(self, last_index: int, payload_bytes: int) -> None:
        """Record that entries up to `last_index` were sent in the REPLICATE state."""
        if not self.window:
            self.quiet_ms = self.untold_ms = 0
        self.window.append((last_index, payload_bytes))
        self.window_bytes += payload_bytes
        self.next_index = last_index + 1

    def window_full(self, *, messages_max: int, bytes_max: int) -> bool:
        return len(self.window) >= messages_max or self.window_bytes >= bytes_max

    def matched(self, index: int, *, probed: bool) -> bool:
        """Record that the peer durably holds the log up to `index`. Return True if this is new or ends a probe.

        `probed` means that the peer accepted an append request, which may have been the probe.
        """
        news = index > self.match_index
        if news:
            self.match_index = index
            self.quiet_ms = 0
            while self.window and self.window[0][0] <= index:
                self.window_bytes -= self.window.popleft()[1]
        if self.state is ProgressState.REPLICATE:
            # The peer may respond late to a request that was sent before the last probe. That response can raise
            # `match_index` to `next_index` or beyond, so `next_index` must move up too.
            self.next_index = max(self.next_index, self.match_index + 1)
        elif self.state is ProgressState.PROBE and self.match_index >= self.next_index - 1 and (probed or news):
            self._replicate()
            return True
        return news

    def _replicate(self) -> None:
        """Switch to REPLICATE after a successful probe. The probe's entries may not be durable at the peer yet."""
        carried = self.probe_end
        self.state = ProgressState.REPLICATE
        self.probing = False
        self.next_index = self.match_index + 1
        if carried > self.match_index:
            self.sent(carried, 0)

    def rejected(self, retry_index: int) -> bool:
        """Probe at `retry_index` after a rejection. Return False if the rejection is outdated and changes nothing."""
        if self.state is ProgressState.SNAPSHOT:
            return False
        if retry_index >= self.next_index:
            return False
        self.probe(retry_index)
        return True
