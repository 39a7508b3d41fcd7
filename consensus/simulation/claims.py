"""Checks that a restarted replica remembers the terms, votes and acknowledgements that it sent (bugs: ack_before_flush,
hard_state_not_durable).

A mismatch raises `Violated` at the event that caused it. For example, a replica that acknowledged entry 12 in term 3
must not restart in term 3 with a log that ends at entry 11.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import field

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import (
    AppendResponse,
    GroupId,
    HeartbeatResponse,
    Prepare,
    Promise,
    ReplicaId,
    VoteRequest,
    VoteResponse,
)
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.storage.interface import RecoveredGroup
from paramserver.consensus.transport.interface import Envelope, Report, SnapshotAnswer, SnapshotRequest, unpacked


@dataclass(slots=True)
class _Said:
    term: int = 0
    votes: dict[int, ReplicaId] = field(default_factory=dict)
    acknowledged: tuple[int, int] = (0, 0)
    """(term, match index) of the last acknowledgement."""


class Claims:
    """A record of the terms, votes and acknowledgements that each replica has sent."""

    def __init__(self) -> None:
        self._said: dict[tuple[GroupId, ReplicaId], _Said] = {}

    def sent(self, envelopes: Sequence[Envelope]) -> None:
        for envelope in unpacked(envelopes):
            message = envelope.message
            if isinstance(message, VoteRequest | VoteResponse) and message.pre:
                continue
            if isinstance(message, SnapshotRequest | Report) or (
                isinstance(message, SnapshotAnswer) and not message.installed
            ):
                continue  # Snapshot transfers and reports come from the runtime and make no durability promise.
            who = (envelope.group, message.sender)
            said = self._said.setdefault(who, _Said())
            if message.term < said.term:
                continue  # The messages of earlier terms were already checked.
            said.term = message.term
            if isinstance(message, VoteRequest | Prepare):
                self._voted(who, said, message.term, message.sender)
            elif isinstance(message, VoteResponse | Promise) and message.granted:
                self._voted(who, said, message.term, message.to)
            elif isinstance(message, AppendResponse | HeartbeatResponse) and message.match_index:
                said.acknowledged = max(said.acknowledged, (message.term, message.match_index))

    def _voted(self, who: tuple[GroupId, ReplicaId], said: _Said, term: int, candidate: ReplicaId) -> None:
        known = said.votes.setdefault(term, candidate)
        if known != candidate:
            raise Violated(f"group {who[0]}, replica {who[1]}: voted for {known} and {candidate} in term {term}")

    def recovered(self, group: GroupId, replica: ReplicaId, found: RecoveredGroup | None) -> None:
        """Check a restarting replica's recovered state. `found` is None if its disk holds nothing of the group."""
        said = self._said.get((group, replica))
        if said is None:
            return
        term = found.hard_state.term if found else 0
        if term < said.term:
            raise Violated(f"group {group}, replica {replica}: spoke in term {said.term}, came back in term {term}")
        vote, promised = (found.hard_state.vote if found else 0), said.votes.get(term, 0)
        if promised and vote != promised:
            raise Violated(f"group {group}, replica {replica}: vote for {promised} in term {term} came back as {vote}")
        acknowledged_term, match_index = said.acknowledged
        last = max((entry.index for entry in found.entries), default=0) if found else 0
        if found and found.snapshot:
            last = max(last, found.snapshot.index)
        if acknowledged_term == term and last < match_index:
            raise Violated(
                f"group {group}, replica {replica}: acknowledged entry {match_index} in term {term}, came back with "
                f"entries up to {last}"
            )
