"""A replica that elects its leader by Raft.

A voter supports only a candidate whose log is at least as up to date as its own (section 5.4.1), so entries flow only
from a leader.

A replica is distrusted if its state machine is known to be wrong. Such a replica cannot serve, but it may be the only
replica whose log is recent enough to win. In that case it must win, replicate its log, and then transfer leadership (X4
sound-log-is-usable).
"""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.core.interface import (
    AnyMessage,
    Fetch,
    Prepare,
    Promise,
    Randomness,
    ReplicaId,
    Suffix,
    VoteRequest,
)
from paramserver.consensus.core.replica.core import ReplicaCore
from paramserver.consensus.core.replica.election import Election

_OF_PAXOS = frozenset({Prepare, Promise, Fetch, Suffix})


class RaftElection(Election):
    _needed = False
    """True if this replica rejected a pre-vote only because its own log was newer. A campaign or a message from a
    leader resets it.
    """

    def is_foreign(self, message: AnyMessage) -> bool:
        return type(message) in _OF_PAXOS

    def _next_term(self) -> int:
        return self._state.term + 1

    def _solicit(self) -> None:
        self._ask(self._state.term, pre=False)

    def _quorum_granted(self) -> None:
        self._become_leader()

    def _supports(self, request: VoteRequest) -> bool:
        up_to_date = self._up_to_date(request)
        self._needed |= not up_to_date
        return up_to_date

    def _fit(self) -> bool:
        return super()._fit() or (self._needed and not self._state.disk_stalled)

    def campaign(self) -> None:
        super().campaign()
        self._needed = False

    def on_leader_message(self, leader: ReplicaId, *, lately: bool) -> None:
        self._needed = False
        super().on_leader_message(leader, lately=lately)

    def handle_vote_request(self, request: VoteRequest) -> None:
        """Grant or reject a vote in the current term.

        `ReplicaCore._follow_term` runs first. If the request has a higher term, that method adopts the term. If it
        drops the request instead because a leader is alive, this method is not called.
        """
        state = self._state
        free = state.vote == request.sender or (state.vote == 0 and state.leader == 0)
        granted = free and self._remembers() and self._up_to_date(request)
        if granted:
            state.vote = request.sender
            self._restart_timer()
        self._answer(request, granted=granted)


class RaftCore(ReplicaCore[RaftElection]):
    """The Raft implementation of `interface.Core`."""

    def _make_election(
        self, random: Randomness, leadership_confirmed: Callable[[], bool], may_lead: Callable[[], bool]
    ) -> RaftElection:
        return RaftElection(self._state, self._durability, random, self._role_changed, leadership_confirmed, may_lead)

    def cannot_store(self) -> None:
        """Do nothing. Only a follower receives data, and its leader sends that again."""

    def _step_election(self, message: AnyMessage) -> None:
        if isinstance(message, VoteRequest):
            self._replication.doubted(message.sender)
            self._election.handle_vote_request(message)
