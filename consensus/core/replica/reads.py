"""Find the index that a replica must apply before it serves a linearizable read (ReadIndex, dissertation section 6.4).

The leader first registers a read: it records its current commit index as the read's index. It then confirms that it
still leads with a heartbeat round, which is a numbered set of heartbeats, one per peer.

Example: A leads term 2 with commit index 10, and has sent round 7 when a read arrives. Responses to round 7 prove
nothing, because the peers may have elected B and committed entry 11 since they responded. A therefore sends round 8,
and returns index 10 once a quorum responds to that round in term 2.

A read that a follower forwards needs no round if the follower and the leader form a quorum, as they do among three
voters. The follower sent its request in the leader's term after the read arrived, so the request proves as much as a
response to a heartbeat.

Invariants:

* Only a message that is sent after the read arrives can confirm the read (bug: read_rides_on_an_old_round).
* The leader identifies a round by its own term and round number. It never uses the token that the caller passed with
  the read, because tokens can repeat (bug: read_confirmed_by_its_own_number).
* The leader registers no read before it commits an entry of its own term, or during a leadership transfer (bug:
  read_before_own_commit).
* Each read gets exactly one result (bug: reads_dropped_in_silence).

Many reads share a round. Reads that arrive during a round wait for the next round, which starts when the current one is
confirmed or a heartbeat is due. Reads therefore cause at most one round per round trip under any load.
"""

from __future__ import annotations

from collections import deque

from paramserver.consensus.core.interface import ReadRequest, ReadResponse, ReadResult, ReplicaId, Role
from paramserver.consensus.core.quorum import has_quorum
from paramserver.consensus.core.replica.commit import Commit
from paramserver.consensus.core.replica.durability import Durability
from paramserver.consensus.core.replica.replication import Replication
from paramserver.consensus.core.replica.state import ReplicaState
from paramserver.consensus.core.replica.transfer import Transfer

PATIENCE_TIMEOUTS = 10
"""The number of election timeouts after which a waiting read is rejected.

If the leader is lost, the read ends within one or two timeouts anyway, because the leader steps down or a new one is
elected. This limit is for messages that are lost on an open connection. The limit must allow round trips longer than an
election timeout, because a leader can stay in office on such slow connections.
"""
_COUNTER_BITS = 32
_INCARNATION_MASK = 2**31 - 1


class _Read:
    """A waiting read. `origin` is the replica that forwarded the read, or 0 for a local read."""

    __slots__ = ("asked_ms", "origin", "token")

    def __init__(self, origin: ReplicaId, token: int, asked_ms: int) -> None:
        self.origin = origin
        self.token = token
        self.asked_ms = asked_ms


class _Round:
    """The reads that wait for a quorum to respond to heartbeat round `number` or a later round."""

    __slots__ = ("index", "number", "reads", "sent_ms")

    def __init__(self, number: int, index: int, sent_ms: int, reads: list[_Read]) -> None:
        self.number = number
        self.index = index
        self.sent_ms = sent_ms
        self.reads = reads


class Reads:
    __slots__ = (
        "_commit",
        "_counter",
        "_durability",
        "_forwarded",
        "_now_ms",
        "_replication",
        "_rounds",
        "_state",
        "_transfer",
        "_waiting",
        "count",
        "results",
    )

    def __init__(
        self,
        state: ReplicaState,
        durability: Durability,
        commit: Commit,
        replication: Replication,
        transfer: Transfer,
    ) -> None:
        self._state = state
        self._durability = durability
        self._commit = commit
        self._replication = replication
        self._transfer = transfer
        self._now_ms = 0
        """The total time that `tick` has reported."""
        self._counter = 0
        self._waiting: deque[_Read] = deque()
        """At the leader: reads that the next round will confirm."""
        self._rounds: deque[_Round] = deque()
        """At the leader: the unconfirmed rounds and their reads, oldest first."""
        self._forwarded: dict[int, _Read] = {}
        """At other replicas: the read of each request number, oldest first."""
        self.results: list[ReadResult] = []
        """The results that the host has not collected yet."""
        self.count = 0
        """The number of reads that have no result yet."""

    # --- new reads --------------------------------------------------------------------------------------------------

    def begin(self, token: int) -> None:
        """Start a read for this replica's host."""
        state = self._state
        self.count += 1
        if self.count > state.config.reads_max or state.forgetful:
            self._refuse(_Read(0, token, self._now_ms))
        elif state.role is Role.LEADER:
            self._take(_Read(0, token, self._now_ms))
        elif state.leader:
            self._forward(token)
        else:
            self._refuse(_Read(0, token, self._now_ms))

    def handle_read_request(self, request: ReadRequest) -> None:
        """Handle a read that another replica forwarded."""
        read = _Read(request.sender, request.token, self._now_ms)
        self.count += 1
        if self._state.role is not Role.LEADER or self.count > self._state.config.reads_max:
            self._refuse(read)
        else:
            self._replication.note_reader(request.sender)
            if self._may_register() and self._forms_quorum_with(request.sender):
                self._replication.tell_commit(request.sender)
                self._answer(read, self._commit.index, 0)
            else:
                self._take(read)

    def _forms_quorum_with(self, peer: ReplicaId) -> bool:
        progress = self._replication.progress.get(peer)
        counts = progress is not None and not progress.forgetful
        return counts and has_quorum(self._state.membership.configuration, (self._state.me, peer))

    def _take(self, read: _Read) -> None:
        if self._transfer.blocks_reads():
            self._refuse(read)
        else:
            self._waiting.append(read)

    # --- at the leader ----------------------------------------------------------------------------------------------

    def send_due(self) -> None:
        """Complete the confirmed reads. Start a round for the waiting reads unless a round is in progress."""
        if self._rounds:
            self._confirm()
        if self._waiting and not self._rounds and self._may_register():
            self._replication.heartbeat()
            self._confirm()  # A sole voter is its own quorum.

    def round_begins(self, number: int) -> None:
        """Attach all waiting reads to the heartbeat round that is about to be sent."""
        if not self._waiting or not self._may_register():
            return
        reads, self._waiting = list(self._waiting), deque()
        self._rounds.append(_Round(number, self._commit.index, self._now_ms, reads))

    def _may_register(self) -> bool:
        """Return whether the commit index is a valid read index (dissertation section 6.4, step 1).

        Example: the old leader committed entry 10, but the new leader only knows commit index 8. A read at index 8
        would miss two writes. Once the new leader commits its no-op at index 11, its commit index covers them.
        """
        return self._own_term_committed() and not self._transfer.blocks_reads()

    def _own_term_committed(self) -> bool:
        return self._state.role is Role.LEADER and self._commit.index >= self._replication.noop_index

    def _confirmed_round(self) -> int:
        """Return the last round to which a quorum responded in this term."""
        return self._replication.confirmed_round()

    def _confirm(self) -> None:
        confirmed = self._confirmed_round()
        while self._rounds and self._rounds[0].number <= confirmed:
            done = self._rounds.popleft()
            for read in done.reads:
                self._answer(read, done.index, self._now_ms - done.sent_ms)

    # --- at other replicas ------------------------------------------------------------------------------------------

    def _forward(self, token: int) -> None:
        state = self._state
        self._counter += 1
        # Request numbers are never reused, even after a restart. Otherwise a late response could complete a newer read
        # (bug: read_confirmed_by_its_own_number).
        number = (state.incarnation & _INCARNATION_MASK) << _COUNTER_BITS | self._counter
        self._forwarded[number] = _Read(0, token, self._now_ms)
        self._durability.send_durable(
            ReadRequest(sender=state.me, to=state.leader, term=state.term, incarnation=state.incarnation, token=number)
        )

    def handle_read_response(self, answer: ReadResponse) -> None:
        found = self._forwarded.pop(answer.token, None)
        if found is None:
            self._state.drop("stale_read_answer")
        elif answer.refused:
            self._refuse(found)
        else:
            self._answer(found, answer.index, answer.age_ms)

    def connection_closed(self, replica: ReplicaId) -> None:
        """Reject the forwarded reads if the connection to the leader closed, because their messages are lost."""
        if replica == self._state.leader:
            self._refuse_forwarded()

    # --- finishing reads --------------------------------------------------------------------------------------------

    def tick(self, elapsed_ms: int) -> None:
        """Reject reads that have waited too long."""
        self._now_ms += elapsed_ms
        before = self._now_ms - PATIENCE_TIMEOUTS * self._state.config.election_timeout_ms
        while self._waiting and self._waiting[0].asked_ms <= before:
            self._refuse(self._waiting.popleft())
        while self._rounds and self._rounds[0].sent_ms <= before:
            for read in self._rounds.popleft().reads:
                self._refuse(read)
        while self._forwarded:
            number, read = next(iter(self._forwarded.items()))
            if read.asked_ms > before:
                break
            self._refuse(self._forwarded.pop(number))

    def stop(self) -> None:
        """Reject all waiting reads. They cannot be confirmed after a leader change or during a leadership transfer."""
        rounds, self._rounds = self._rounds, deque()
        waiting, self._waiting = self._waiting, deque()
        for one in rounds:
            for read in one.reads:
                self._refuse(read)
        for read in waiting:
            self._refuse(read)
        self._refuse_forwarded()

    def _refuse_forwarded(self) -> None:
        forwarded, self._forwarded = self._forwarded, {}
        for read in forwarded.values():
            self._refuse(read)

    def _refuse(self, read: _Read) -> None:
        self.count -= 1
        if read.origin:
            self._respond(read, refused=True)
        else:
            self.results.append(ReadResult(read.token, refused=True))

    def _answer(self, read: _Read, index: int, age_ms: int) -> None:
        self.count -= 1
        if read.origin:
            self._respond(read, index=index, age_ms=age_ms)
        else:
            self.results.append(ReadResult(read.token, index, age_ms))

    def _respond(self, read: _Read, *, index: int = 0, age_ms: int = 0, refused: bool = False) -> None:
        state = self._state
        self._durability.send_durable(
            ReadResponse(
                sender=state.me,
                to=read.origin,
                term=state.term,
                incarnation=state.incarnation,
                token=read.token,
                index=index,
                age_ms=age_ms,
                refused=refused,
            )
        )
