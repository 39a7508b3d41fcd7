"""The timeouts and limits of one replica under either protocol, with their defaults and validation."""

from __future__ import annotations

from dataclasses import fields

from paramserver.consensus.core.dataclass import dataclass

MIB = 1024 * 1024

TERM_MAX = 2**63
"""Messages with this term or a higher one are dropped: no correct replica ever gets there."""
INDEX_MAX = 2**63
"""Messages with this index or a higher one are dropped."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftConfig:
    """The options of a replica. All replicas of a group should use the same timeouts (C1 timing)."""

    heartbeat_ms: int = 50
    """A leader sends heartbeats this often."""
    election_timeout_ms: int = 300
    """A follower may campaign after this long without a message from its leader. Until then it rejects other
    candidates. A leader steps down after this long without responses from a majority.
    """
    election_spread_ms: int = 150
    """The timeout is drawn from [election_timeout_ms, election_timeout_ms + election_spread_ms)."""
    place_delay_ms: int = 150
    """The extra timeout per position in the list of voters, so that the preferred leader campaigns first."""
    first_election_delay_ms: int = 0
    """How much longer the other voters of a new group wait for its preferred leader, which may start later."""
    hint_delay_ms: int = 25
    """When the leader's connection closes, a voter waits this long per position in the list of voters, and then
    campaigns.
    """
    hint_retry_ms_min: int = 10
    hint_retry_ms_max: int = 20
    """A refused pre-vote is repeated after a time in [min, max] while the leader's connection stays closed."""
    recover_after_ms: int = 150
    """Paxos only. For this long, an acceptor rejects the pre-vote of a proposer with an older log and campaigns itself.
    An ordinary failover therefore fetches no entries. With 0, an older log is never a reason to reject.
    """
    announce_ms: int = 0
    """The delay before the leader announces a commit to a peer when it has no new entries to send to that peer.

    The announcement is sent at the first tick after the delay. 0 announces immediately, which costs two extra messages
    per commit and peer while few commands are in flight. Heartbeats also carry the commit index. After a series of
    announcements, the next one is delayed further (see `replication.STREAK`).
    """
    nudge_ms: int = 150
    """When a peer has not answered for this long, the leader sends an empty request after the last entry it sent, to
    learn whether the entries arrived. It waits up to four times as long for several MiB, which take time to store."""
    inflight_messages_max: int = 64
    """The maximum number of unacknowledged append requests to one peer."""
    inflight_bytes_max: int = 16 * MIB
    """The leader stops sending to a peer at this many unacknowledged payload bytes. One message may exceed the limit.
    """
    inflight_stored_bytes_max: int = 8 * MIB
    """Replaces `inflight_bytes_max` for payloads that are read back from disk, which need extra memory per peer."""
    unloaded_after_bytes: int = 32 * MIB
    """A leader keeps up to this many bytes of its newest applied payloads in memory, for responsive members that still
    lack them. Its other applied payloads are only on disk. A follower keeps no applied payloads in memory. With 0, a
    leader keeps none.
    """
    append_bytes_max: int = 4 * MIB + 1024
    """The payload limit of one append request. A larger entry is sent alone.

    The default holds two entries of 2 MiB with their headers.
    """
    probe_bytes_max: int = 64 * 1024
    """The payload limit of a probe, which is a request to a peer whose log is not known yet. It may be 0."""
    persist_bytes_max: int = 8 * MIB
    """The payload limit of `Ready.entries`. A larger entry is returned alone."""
    committed_bytes_max: int = 8 * MIB
    """The payload limit of `Ready.committed`. A larger entry is returned alone."""
    uncommitted_bytes_max: int = 256 * MIB
    """The limit on a leader's uncommitted payload, including earlier terms. Proposals beyond it raise `Busy`. A larger
    proposal is accepted if nothing else is uncommitted.
    """
    quiesce_after_ms: int = 0
    """A leader stops its heartbeats after the group has been idle for this long, provided that all entries are
    committed and every member holds them. The group is then asleep, and the host must detect failed nodes for it. 0
    disables this.
    """
    reads_max: int = 4096
    """The maximum number of reads that wait for confirmation, including forwarded reads. Further reads are rejected."""
    follower_bytes_max: int = 256 * MIB
    """The limit on a follower's payload that is not yet durable or not known to be committed. While its disk lags, the
    follower drops entries beyond the limit, and the leader resends them later.
    """
    caught_up_bytes_max: int = 1 * MIB
    """A learner may be promoted if it lacks at most this many bytes and responded within an election timeout."""
    held_messages_max: int = 1024
    """The maximum number of responses that wait for a disk write. Further responses are dropped."""

    @property
    def catch_up_bytes_max(self) -> int:
        """The payload limit of a request to a lagging peer, which must show progress even on a low-bandwidth link."""
        return min(self.append_bytes_max, MIB)

    def validate(self) -> list[str]:
        """Return one message per invalid option, or an empty list if all options are valid."""
        zero_is_fine = {"announce_ms", "quiesce_after_ms", "place_delay_ms", "hint_delay_ms", "first_election_delay_ms"}
        zero_is_fine |= {"hint_retry_ms_min", "probe_bytes_max", "unloaded_after_bytes", "recover_after_ms"}
        problems = []
        for field in fields(self):
            value = getattr(self, field.name)
            least = 0 if field.name in zero_is_fine else 1
            if not isinstance(value, int) or isinstance(value, bool) or value < least:
                problems.append(f"{field.name} must be a whole number of at least {least}, not {value!r}")
        if problems:
            return problems
        if self.heartbeat_ms >= self.election_timeout_ms:
            problems.append(
                f"heartbeat_ms ({self.heartbeat_ms}) must be below election_timeout_ms ({self.election_timeout_ms})"
            )
        if self.hint_retry_ms_min > self.hint_retry_ms_max:
            problems.append(
                f"hint_retry_ms_min ({self.hint_retry_ms_min}) must not exceed hint_retry_ms_max "
                f"({self.hint_retry_ms_max})"
            )
        if self.append_bytes_max > self.inflight_bytes_max:
            problems.append(
                f"append_bytes_max ({self.append_bytes_max}) must not exceed inflight_bytes_max "
                f"({self.inflight_bytes_max})"
            )
        if self.probe_bytes_max > self.append_bytes_max:
            problems.append(
                f"probe_bytes_max ({self.probe_bytes_max}) must not exceed append_bytes_max ({self.append_bytes_max})"
            )
        return problems
