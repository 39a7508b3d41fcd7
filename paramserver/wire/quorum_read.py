"""Decide from the reports of two replicas whether a read is linearizable (R11 quorum-reads).

A client sends its read to one replica, the reader, and at the same time a probe to another replica, the witness. Each
responds with a `ReplicaReport`. If `confirms` accepts the two reports, the reader's state held every entry that was
committed when the read began. Otherwise the client asks for a read index (R2). The rule uses no clock,
and the replicas exchange no message. Compare "Linearizable Quorum Reads in Paxos" (Charapko and others, 2019).

Two replicas that form a quorum share a member with the quorum of every election and every commit. There are two cases:

* One of the two leads, and the other has no higher term. No later leader was then elected before the read began, so the
  leader's commit index covers every committed entry. Entries that are still uncommitted do not delay the read.
* Otherwise, one of the two holds the last committed entry, so the end of the longer log covers it.

Example with three voters: A leads term 2, has committed entry 10 and holds entry 12. With B as a witness in term 2, A
must have applied entry 10. If B reads and C is the witness, and their logs end at 10 and 11, B must have applied entry
11, because A and C may have committed it.

A replica judges quorums by the last configuration in its own log, which may be outdated. That is safe, because voters
change only through a joint configuration that a quorum of the old voters has stored. A later leader therefore needed a
vote from the leader's quorum. In the second case, both replicas must regard the pair as a quorum, because either log
may be the one that holds the joint configuration.

The caller must ensure these conditions:

* Both reports were made after the read began, by replicas of the same cluster. Their order does not matter.
* The reader's state machine had applied `applied` before the data was read from it.

The rule is here, and not in the consensus core that makes the reports, because clients apply it and load no part of
that package. The explorer and the random driver of the core check it.
"""

from __future__ import annotations

from typing import NamedTuple


class ReplicaReport(NamedTuple):
    """The fields of `paramserver.consensus.core.interface.ReplicaReport`, which documents them."""

    group: int
    replica: int
    term: int
    last_index: int
    leader_commit: int
    partner: int
    second_partner: int


NO_REPORT = ReplicaReport(0, 0, 0, 0, 0, 0, 0)
"""The report of a replica that cannot take part. It also stands for the witness of a read that sent no probe."""


def confirms(reader: ReplicaReport, witness: ReplicaReport, applied: int) -> bool:
    """Return whether data that the reader served after it had applied entry `applied` is linearizable."""
    required = required_index(reader, witness)
    return required is not None and applied >= required


def required_index(reader: ReplicaReport, witness: ReplicaReport) -> int | None:
    """Return an index that covers every entry committed before the read began, or None if the reports prove none."""
    if not reader.replica:
        return None
    if witness.replica and witness.group != reader.group:
        return None
    if _still_led(reader, witness):
        return reader.leader_commit
    if _still_led(witness, reader):
        return witness.leader_commit
    if _forms_quorum(reader, witness) and _forms_quorum(witness, reader):
        return max(reader.last_index, witness.last_index)
    return None


def _still_led(leader: ReplicaReport, other: ReplicaReport) -> bool:
    """Return whether the first replica leads, and had no successor when the read began."""
    if not leader.leader_commit:
        return False
    if leader.partner == leader.replica:
        return True  # A sole voter is its own quorum.
    return other.term <= leader.term and _forms_quorum(leader, other)


def _forms_quorum(one: ReplicaReport, other: ReplicaReport) -> bool:
    """Return whether two different replicas are a quorum of the configuration that is active at the first."""
    return other.replica not in (0, one.replica) and other.replica in (one.partner, one.second_partner)
