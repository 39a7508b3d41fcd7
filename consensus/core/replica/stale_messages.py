"""Handle outdated messages, which come from an earlier term or an earlier incarnation (process run) of the sender.

To recognize an earlier incarnation, a replica remembers each sender's latest incarnation. When this table is full, only
non-members are dropped from it, so a member's incarnation is never forgotten (C4 incarnations).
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
    Message,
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
"""The maximum number of replicas whose latest incarnation is remembered."""


def remember_incarnation(latest: dict[ReplicaId, int], message: Message, *, members: Set[ReplicaId]) -> None:
    """Record the sender's incarnation. At `INCARNATIONS_MAX`, first forget the replicas that are not in `members`."""
    if len(latest) >= INCARNATIONS_MAX and message.sender not in latest:
        for stranger in latest.keys() - members:
            del latest[stranger]
    latest[message.sender] = message.incarnation


def answer_to_earlier_term(state: ReplicaState, message: AnyMessage) -> AnyMessage | None:
    """Return a response that carries this replica's term, or None if the message needs no response.

    Without this response, a replaced leader would never step down, and a replica with a higher term than its leader
    could never rejoin (dissertation section 9.6).

    The response confirms nothing. Its receiver may lead the present term too, and would count an old heartbeat's round
    for the round of that term with the same number (bug: read_confirmed_by_an_earlier_term).
    """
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
                round=0,
                match_index=0,
                forgetful=state.forgetful,
            )
        case ReadRequest():
            return ReadResponse(sender=me, to=to, term=term, incarnation=incarnation, token=message.token, refused=True)
        case _:
            return None
