"""Resynchronize a forgetful replica so that it counts towards quorums again (W7 forgetful-replicas).

A replica is forgetful if it may have lost entries that it acknowledged. It does not vote, campaign, confirm reads or
count towards commits. It sets the `forgetful` flag in its append and heartbeat responses.

Example: A commits entry 7 of term 2 with B's acknowledgement, while C's log ends at 6. B then loses entry 7, and A
crashes. If B voted, C could win term 3 and overwrite a committed entry. So B does not vote, and the group waits for A.

To clear the flag, the replica asks the current leader for the leader's last index. The response is valid only for the
current term and the current incarnation (process run). The replica must then hold the log durably up to that index, and
must have verified it against the leader's log in the same term.

To see why this is enough, take any entry that the replica acknowledged and then lost. The acknowledgement went to a
leader whose term was at most the replica's durable term. If that leader still leads, the entry is at or below its last
index. If another replica leads and the entry was committed, the new leader's log contains the entry. If the entry was
not committed, nothing depends on it. The term and vote were not lost, so no other promise can be broken. The replica
only has to hold the entries. It does not have to know that they are committed.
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
        """The term of the leader that reported `_last_index`, or 0 if no leader has responded."""
        self._last_index = 0
        self._clearing = 0
        """The number of the write batch that clears the forgetful flag, or 0 if that batch has not been issued."""

    # --- at the replica ---------------------------------------------------------------------------------------------

    def ask_leader(self) -> None:
        """Ask the leader for its last index. The core calls this on every heartbeat until the leader responds."""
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
        """Return whether the next write batch of a forgetful replica can clear its flag."""
        if self._clearing or not self._term or self._term != self._state.term:
            return False
        return self._durability.synced() and self._follower.durable_match() >= self._last_index

    def issued(self, number: int) -> None:
        """Record that the host received the batch that clears the forgetful flag."""
        self._clearing = number

    def persisted(self, number: int) -> None:
        """Record that a write batch of a forgetful replica is durable."""
        if self._clearing and self._clearing <= number:
            self._state.forgetful = False
            # Respond immediately, so that the leader starts counting this replica towards quorums again.
            self._follower.owed = True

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
