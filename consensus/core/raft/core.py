"""A replica that elects its leader by Raft."""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.core.interface import AnyMessage, Randomness, VoteRequest
from paramserver.consensus.core.raft.election import RaftElection
from paramserver.consensus.core.replica.core import ReplicaCore


class RaftCore(ReplicaCore[RaftElection]):
    """The `Core` of `core/interface.py` by Raft."""

    def _make_election(
        self, random: Randomness, leadership_confirmed: Callable[[], bool], may_lead: Callable[[], bool]
    ) -> RaftElection:
        return RaftElection(self._state, self._durability, random, self._role_changed, leadership_confirmed, may_lead)

    def _step_election(self, message: AnyMessage) -> None:
        if isinstance(message, VoteRequest):
            self._replication.doubted(message.sender)
            self._election.handle_vote_request(message)
