"""Ballots, and the order of logs.

A ballot is `round * 1000 + replica id % 1000`, so that 3002 reads as round 3 of replica 2. It is stored and sent as the
term. Proposers of the same round have different ballots, and the higher one wins instead of splitting the vote. Safety
does not depend on that: an acceptor promises each ballot to one proposer only (X1 durable-promises).
"""

from __future__ import annotations

from typing import TypeAlias

from paramserver.consensus.core.interface import Promise, ReplicaId
from paramserver.consensus.core.replica.log import Log

BALLOTS_PER_ROUND = 1000
Rank: TypeAlias = tuple[int, int]


def next_ballot(promised: int, proposer: ReplicaId) -> int:
    """The proposer's ballot in the round after `promised`."""
    return (promised // BALLOTS_PER_ROUND + 1) * BALLOTS_PER_ROUND + proposer % BALLOTS_PER_ROUND


def owns(replica: ReplicaId, ballot: int) -> bool:
    return ballot % BALLOTS_PER_ROUND == replica % BALLOTS_PER_ROUND


def rank(log: Log | Promise) -> Rank:
    """Orders logs by the ballot of their last entry, then by length. A leader's first entry accepts the entire prefix
    before it, so the last entry's ballot is the one in which the log was accepted."""
    return log.last_term, log.last_index
