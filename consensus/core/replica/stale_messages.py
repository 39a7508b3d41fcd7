"""Messages that are out of date: of an earlier incarnation of their sender, or of an earlier term.

Owns the latest incarnation of each peer that sent something (C4 incarnations), and the answer to a message of an
earlier term. Invariant: a member's incarnation is never forgotten, however many strangers send messages. Must not know:
how current messages are handled.
"""

from __future__ import annotations

from collections.abc import Set

from paramserver.consensus.core.configuration import MEMBERS_MAX
from paramserver.consensus.core.interface import (
    AnyMessage,
    AppendRequest,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    Prepare,
    Promise,
    ReadRequest,
    ReadResponse,
    ReplicaId,
    VoteRequest,
    VoteResponse,
)
from paramserver.consensus.core.replica.state import ReplicaState

INCARNATIONS_MAX = 2 * MEMBERS_MAX
"""Replicas whose latest incarnation is remembered."""


class PeerIncarnations:
    """The latest incarnation of each peer, as its messages say."""

    __slots__ = ("_latest",)

    def __init__(self) -> None:
        self._latest: dict[ReplicaId, int] = {}

    def __len__(self) -> int:
        return len(self._latest)

    def latest(self, replica: ReplicaId) -> int:
        """0: it never sent anything."""
        return self._latest.get(replica, 0)

    def remember(self, replica: ReplicaId, incarnation: int, *, members: Set[ReplicaId]) -> None:
        """When `INCARNATIONS_MAX` is reached, replicas that are not in `members` are forgotten."""
        if len(self._latest) >= INCARNATIONS_MAX and replica not in self._latest:
            self._latest = {peer: latest for peer, latest in self._latest.items() if peer in members}
        self._latest[replica] = incarnation


def answer_to_earlier_term(state: ReplicaState, message: AnyMessage) -> AnyMessage | None:
    """An answer that carries this replica's term; None for messages that need no answer. Without it a leader that was
    replaced would go on for ever, and a replica with a higher term than its leader could never rejoin (dissertation
    section 9.6)."""
    me, to, term, incarnation = state.me, message.sender, state.term, state.incarnation
    match message:
        case VoteRequest():
            return VoteResponse(sender=me, to=to, term=term, incarnation=incarnation, pre=False, granted=False)
        case Prepare():
            return Promise(sender=me, to=to, term=term, incarnation=incarnation, granted=False)
        case AppendRequest():
            return AppendResponse(
                sender=me,
                to=to,
                term=term,
                incarnation=incarnation,
                rejected=True,
                match_index=0,
                forgetful=state.forgetful,
            )
        case Heartbeat():
            return HeartbeatResponse(
                sender=me,
                to=to,
                term=term,
                incarnation=incarnation,
                round=message.round,
                match_index=0,
                forgetful=state.forgetful,
            )
        case ReadRequest():
            return ReadResponse(sender=me, to=to, term=term, incarnation=incarnation, token=message.token, refused=True)
        case _:
            return None
