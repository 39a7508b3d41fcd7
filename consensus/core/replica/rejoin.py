"""How a forgetful replica, one that may have lost entries it acknowledged, counts again (W7 forgetful-replicas).

Owns: up to which index such a replica must hold the log, and when its forgetful mark ends. Invariants: a marked replica
does not vote, campaign, confirm reads or count for commit, and says so in every answer. The mark ends only after the
replica asked the current leader, in this incarnation and in the leader's term, for the leader's last index, and then
holds the log up to that index durably and verified in the same term. That term is never below the replica's durable
one. Must not know: where the mark is stored, which entries were lost.

Why that is enough: an entry that this replica acknowledged went to a leader whose term was at most the replica's
durable term. If that leader still leads, the entry is at or below its last index. If another leads and the entry was
committed, it is in that leader's log, also at or below its last index; if it was not committed, nobody relies on it.
Term and vote were not lost, so no other promise can be broken. The replica need not know that these entries are
committed: holding them restores what its acknowledgement promised.
"""

from __future__ import annotations

from paramserver.consensus.core.interface import RejoinRequest, RejoinResponse, Role
from paramserver.consensus.core.replica.durability import Durability
from paramserver.consensus.core.replica.follower import Follower
from paramserver.consensus.core.replica.state import ReplicaState


class Rejoin:
    __slots__ = ("_clearing", "_durability", "_follower", "_last_index", "_state", "_term")

    def __init__(self, state: ReplicaState, durability: Durability, following: Follower) -> None:
        self._state = state
        self._durability = durability
        self._follower = following
        self._term = 0
        """Term of the leader that named `_last_index`; 0: none has."""
        self._last_index = 0
        self._clearing = 0
        """Number of the batch that ends the mark; 0: not issued yet."""

    # --- at the replica ---------------------------------------------------------------------------------------------

    def ask_leader(self) -> None:
        """Ask the current leader for its last index, at each of its heartbeats until it answers."""
        state = self._state
        if not state.forgetful or self._term == state.term:
            return
        request = RejoinRequest(sender=state.me, to=state.leader, term=state.term, incarnation=state.incarnation)
        self._durability.send_durable(request)

    def handle_rejoin_response(self, answer: RejoinResponse) -> None:
        state = self._state
        current = answer.term == state.term and answer.sender == state.leader
        if not state.forgetful or not current or answer.for_incarnation != state.incarnation:
            state.drop("stale_rejoin")
        elif self._term != state.term:
            self._term, self._last_index = state.term, answer.last_index

    def due(self) -> bool:
        """Whether the mark can end with the next batch."""
        state = self._state
        if not state.forgetful or self._clearing or not self._term or self._term != state.term:
            return False
        return self._durability.synced() and self._follower.durable_match() >= self._last_index

    def issued(self, number: int) -> None:
        """The batch that ends the mark was handed to the host."""
        self._clearing = number

    def persisted(self, number: int) -> None:
        state = self._state
        if state.forgetful and self._clearing and self._clearing <= number:
            state.forgetful = False
            # Tell the leader at once.
            self._follower.owe_answer()

    # --- at the leader ----------------------------------------------------------------------------------------------

    def handle_rejoin_request(self, request: RejoinRequest) -> None:
        state = self._state
        if state.role is not Role.LEADER:
            state.drop("not_leading")
            return
        self._durability.send(
            RejoinResponse(
                sender=state.me,
                to=request.sender,
                term=state.term,
                incarnation=state.incarnation,
                last_index=state.log.last_index,
                for_incarnation=request.incarnation,
            )
        )
