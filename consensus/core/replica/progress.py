"""What a leader knows of one peer, and which requests to it are in flight.

Owns: match and next index, the window of unanswered requests. Invariants: match < next; the peer holds the leader's log
up to `match_index` durably; that index never falls unless the peer restarts, which resets everything (C4 incarnations);
entries in flight are not sent again (bug: resend_in_flight). Must not know: messages, terms, commit.

    PROBE      it is not known where the logs agree: one small request at a time
    REPLICATE  it is known: requests follow each other up to the window's bounds, and `next_index` runs ahead
    SNAPSHOT   the next entry that the peer needs was compacted away: nothing is sent until the host reports
"""

from __future__ import annotations

from collections import deque
from enum import IntEnum

from paramserver.consensus.core.interface import ReplicaId


class ProgressState(IntEnum):
    PROBE = 1
    REPLICATE = 2
    SNAPSHOT = 3


class Progress:
    __slots__ = (
        "answered",
        "beat_index",
        "commit_sent",
        "contact",
        "doubted_round",
        "forgetful",
        "match_index",
        "next_index",
        "probe_end",
        "probing",
        "quiet_ms",
        "replica",
        "round",
        "sent_index",
        "silence_ms",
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
        """It answered since the last check-quorum, and is not forgetful."""
        self.silence_ms = 0
        """Time since its last answer, or since this leadership began."""
        self.round = 0
        """The latest heartbeat round that it answered, as a follower of this leader."""
        self.doubted_round = 0
        """The heartbeat round under way when it last had reason to doubt that this leader lives."""
        self.sent_index = next_index - 1
        """The last entry that it was ever sent."""
        self.beat_index = next_index - 1
        """The same when the last heartbeat was due."""
        self.commit_sent = 0
        """The highest commit index that it was sent together with the entries up to there."""
        self.forget(next_index)

    def forget(self, next_index: int) -> None:
        """A new term began, or the peer restarted: nothing that it said before counts."""
        self.match_index = 0
        self.unapplied = 0
        """The entries that it held but had not applied when it last responded to a heartbeat."""
        self.answered = False
        """It answered since it was last started."""
        self.forgetful = False
        """It says that it may have lost entries it acknowledged, so it counts for nothing."""
        self.window: deque[tuple[int, int]] = deque()
        """(last index, payload bytes) of unanswered requests, oldest first."""
        self.probe(next_index)

    def record_answer(self, *, forgetful: bool) -> bool:
        """The peer answered. True when it has just stopped being forgetful, so that what it holds counts from now on.
        Between two starts of the peer that happens once; a later answer that says `forgetful` was overtaken on its
        way, and is not believed."""
        recovers = self.forgetful and not forgetful
        self.forgetful = forgetful and (self.forgetful or not self.answered)
        self.answered = True
        self.silence_ms = 0
        self.contact |= not self.forgetful
        return recovers

    def beat(self) -> bool:
        """A heartbeat is due. False if it may be left out: the peer holds entries that were sent since the last one was
        due, so it has heard this leader since; and it has no reason to doubt that the leader lives, which entries
        would not remove (C2 closed-connection)."""
        heard = self.match_index > self.beat_index and self.state is ProgressState.REPLICATE
        self.beat_index = self.sent_index
        return not heard or self.forgetful or self.round <= self.doubted_round

    def probe(self, next_index: int) -> None:
        self.state = ProgressState.PROBE
        self.next_index = max(next_index, self.match_index + 1)
        self.probing = False
        """A probe is in flight."""
        self.probe_end = 0
        """Index of the last entry in the probe, or of the one before it if the probe is empty."""
        self.window.clear()
        self.window_bytes = 0
        self.quiet_ms = 0
        self.commit_sent = 0
        self.untold_ms = 0
        """How long there has been a commit that it was not told of."""
        self.streak = 0
        """Announcements since one last waited in vain for new entries (`replication.STREAK`)."""

    def wait_for_snapshot(self) -> None:
        self.state = ProgressState.SNAPSHOT
        self.probing = False
        self.window.clear()
        self.window_bytes = 0

    def probe_sent(self, last_index: int) -> None:
        self.probing = True
        self.probe_end = last_index

    def sent(self, last_index: int, payload_bytes: int) -> None:
        """A request with entries up to `last_index` went out in REPLICATE."""
        if not self.window:
            self.quiet_ms = 0
        self.window.append((last_index, payload_bytes))
        self.window_bytes += payload_bytes
        self.next_index = last_index + 1

    def window_full(self, *, messages_max: int, bytes_max: int) -> bool:
        return len(self.window) >= messages_max or self.window_bytes >= bytes_max

    def matched(self, index: int, *, probed: bool) -> bool:
        """The peer holds everything up to `index` durably. True when that is news, or ends a probe. `probed`: it
        accepted an append request, which may be the probe."""
        news = index > self.match_index
        if news:
            self.match_index = index
            self.quiet_ms = 0
            while self.window and self.window[0][0] <= index:
                self.window_bytes -= self.window.popleft()[1]
        if self.state is ProgressState.REPLICATE:
            # A late answer to a request that was sent before a probe may report more than the probe assumed.
            self.next_index = max(self.next_index, self.match_index + 1)
        elif self.state is ProgressState.PROBE and self.match_index >= self.next_index - 1 and (probed or news):
            self._replicate()
            return True
        return news

    def _replicate(self) -> None:
        """It is known where the logs agree. The probe's entries arrived, but may not be durable there yet."""
        carried = self.probe_end
        self.state = ProgressState.REPLICATE
        self.probing = False
        self.next_index = self.match_index + 1
        if carried > self.match_index:
            self.sent(carried, 0)

    def rejected(self, retry_index: int) -> bool:
        """The peer lacks the entry before a request, and should be tried at `retry_index` next. False for a late answer
        that changes nothing."""
        if self.state is ProgressState.SNAPSHOT:
            return False
        if retry_index >= self.next_index:
            return False
        self.probe(retry_index)
        return True
