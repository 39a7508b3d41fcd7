"""What a replica contributes to a quorum read (R11 quorum-reads).

The client judges the reports of two replicas with the rule in `paramserver/wire/quorum_read.py`.
"""

from __future__ import annotations

from paramserver.consensus.core.interface import Configuration, ReplicaId, ReplicaReport
from paramserver.consensus.core.quorum import has_quorum

__all__ = ["NO_REPORT", "ReplicaReport", "partners_of"]

NO_REPORT = ReplicaReport(0, 0, 0, 0, 0, 0, 0)
"""The report of a replica that cannot take part."""


def partners_of(configuration: Configuration, replica: ReplicaId) -> tuple[ReplicaId, ReplicaId]:
    """Return the voters that each form a quorum with `replica`, padded with 0. A sole voter is its own partner.

    A replica has at most two partners. It has none if it is not a voter, or if the group has more than three voters.
    """
    voters = dict.fromkeys((*configuration.voters, *configuration.outgoing))
    if replica not in voters:
        return 0, 0
    if has_quorum(configuration, (replica,)):
        return replica, 0
    partners = [voter for voter in voters if has_quorum(configuration, (replica, voter))]
    first, second, *_ = (*partners, 0, 0)
    return first, second
