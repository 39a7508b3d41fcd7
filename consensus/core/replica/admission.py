"""Validate incoming messages before the core handles them.

The core drops and counts a message that no correct member would send. It does the same if the sender is not a member
and only members may send that kind of message. A dropped message never changes the state and never raises.
"""

from __future__ import annotations

from paramserver.consensus.core.configuration import decode_configuration
from paramserver.consensus.core.interface import (
    AnyMessage,
    AppendRequest,
    AppendResponse,
    CampaignNow,
    Entry,
    EntryKind,
    Fetch,
    Heartbeat,
    HeartbeatResponse,
    Message,
    Prepare,
    Promise,
    ReadRequest,
    ReadResponse,
    RejoinResponse,
    Removed,
    SnapshotOffer,
    VoteRequest,
)
from paramserver.consensus.core.replica.config import INDEX_MAX, TERM_MAX
from paramserver.consensus.core.replica.log import follow_on
from paramserver.consensus.core.replica.membership import MemberStatus
from paramserver.consensus.core.replica.state import ReplicaState

FROM_REMOVED = "from_removed"
_OF_A_LEADER_OR_CANDIDATE = (
    AppendRequest,
    CampaignNow,
    Fetch,
    Heartbeat,
    Prepare,
    # A promise may also come from an apparent non-member. While a proposer fetches entries, it can briefly use a
    # configuration that does not contain the promising acceptor yet.
    Promise,
    ReadResponse,
    RejoinResponse,
    Removed,
    SnapshotOffer,
    VoteRequest,
)


def refusal(state: ReplicaState, message: AnyMessage, *, commit_index: int) -> str:
    """Return the name of the counter under which the message is dropped, or an empty string to accept it."""
    if not isinstance(message, Message):
        return "not_a_message"
    if message.to != state.me:
        return "not_for_me"
    if message.sender == state.me:
        return "from_myself"
    if not 0 < message.sender < INDEX_MAX:
        return "from_nobody"
    if message.sender not in state.membership.members:
        standing = state.membership.status_of(message.sender, commit_index=commit_index)
        if standing is MemberStatus.REMOVED and not _finishes(state, message):
            return FROM_REMOVED
        if standing is MemberStatus.UNKNOWN and not isinstance(message, _OF_A_LEADER_OR_CANDIDATE):
            # Requests go only to members, so only members send responses. A leader or candidate, however, may have
            # joined through an entry that this log does not have yet.
            return "from_stranger"
    if not 0 < message.term < TERM_MAX:
        return "bad_term"
    if not 0 <= message.incarnation < INDEX_MAX:
        return "bad_incarnation"
    if isinstance(message, AppendRequest):
        return _append_refusal(message)
    if not _plausible(message):
        return "bad_index"
    return ""


def _finishes(state: ReplicaState, message: Message) -> bool:
    """Return whether a removed sender is still the leader of the current term.

    A removed leader stays in office while it transfers leadership.
    """
    return message.sender == state.leader and message.term == state.term


def _plausible(message: AnyMessage) -> bool:
    """Return whether all indexes and terms are in range, so that they cannot overflow on the wire or on disk."""
    match message:
        case AppendResponse():
            indexes = (message.match_index, message.conflict_index, message.last_index)
            return min(indexes) >= 0 and max(indexes) < INDEX_MAX and 0 <= message.conflict_term <= message.term
        case Heartbeat():
            return 0 <= message.commit < INDEX_MAX
        case HeartbeatResponse():
            return 0 <= message.match_index < INDEX_MAX
        case VoteRequest() | Promise():
            return 0 <= message.last_index < INDEX_MAX and 0 <= message.last_term <= message.term
        case CampaignNow():
            return 0 < message.last_index < INDEX_MAX
        case ReadRequest():
            return 0 < message.token < INDEX_MAX
        case ReadResponse():
            return all(0 <= number < INDEX_MAX for number in (message.token, message.index, message.age_ms))
        case RejoinResponse():
            return 0 <= message.last_index < INDEX_MAX and 0 <= message.for_incarnation < INDEX_MAX
        case Removed():
            return 0 < message.index < INDEX_MAX
        case SnapshotOffer():
            return 0 < message.meta.index < INDEX_MAX and 0 < message.meta.term <= message.term
        case Fetch():
            return 0 <= message.previous_index < INDEX_MAX and 0 <= message.previous_term <= message.term
        case _:
            return True


def _append_refusal(request: AppendRequest) -> str:
    if not 0 <= request.previous_index < INDEX_MAX or not 0 <= request.commit < INDEX_MAX:
        return "bad_index"
    if not 0 <= request.previous_term <= request.term or (request.previous_index == 0) != (request.previous_term == 0):
        return "bad_previous"
    entries = request.entries
    if not entries:
        return ""
    if not follow_on(entries, previous_index=request.previous_index, previous_term=request.previous_term):
        return "bad_entries"
    # Terms never decrease along a log, so the last entry has the highest term.
    if entries[-1].term > request.term:
        return "bad_entries"
    for entry in entries:
        if entry.kind is EntryKind.CONFIGURATION and not _is_configuration(entry):
            return "bad_configuration"
    return ""


def _is_configuration(entry: Entry) -> bool:
    """Return whether the payload is a valid configuration.

    A configuration takes effect as soon as it is appended, so it must be checked before it enters the log.
    """
    try:
        decode_configuration(entry.payload)
    except ValueError:
        return False
    return True
