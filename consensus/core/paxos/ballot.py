"""Number Paxos ballots and compare logs.

A ballot is `round * 1000 + replica id % 1000`, so 3002 is round 3 of replica 2. It is stored and sent as the term.
Proposers of the same round have different ballots, and the higher ballot wins instead of splitting the vote. Safety
does not depend on this, because an acceptor promises each ballot to only one proposer (X1 durable-promises).
"""

from __future__ import annotations

from typing import TypeAlias

from paramserver.consensus.core.interface import Promise, ReplicaId
from paramserver.consensus.core.replica.log import Log

BALLOTS_PER_ROUND = 1000
Rank: TypeAlias = tuple[int, int]


def next_ballot(promised: int, proposer: ReplicaId) -> int:
    """Return the proposer's ballot in the round after `promised`."""
    return (promised // BALLOTS_PER_ROUND + 1) * BALLOTS_PER_ROUND + proposer % BALLOTS_PER_ROUND


def owns(replica: ReplicaId, ballot: int) -> bool:
    return ballot % BALLOTS_PER_ROUND == replica % BALLOTS_PER_ROUND


def rank(log: Log | Promise) -> Rank:
    """Return a key that orders logs by the ballot of their last entry, and then by length.

    Accepting a leader's first entry also accepts every entry before it. The last entry's ballot is therefore the ballot
    in which the entire log was accepted. For example, a log that ends at entry 5 of ballot 2003 ranks above a log that
    ends at entry 9 of ballot 1001.
    """
    return log.last_term, log.last_index
