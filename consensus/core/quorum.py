"""Compute majorities for elections and commits.

An electorate is a set of voters. A joint configuration has two electorates, the old and the new voters, and each
decision needs a majority of both (Raft section 6).

The functions are pure and compute everything from scratch. Another system updated a sorted list of match indexes
incrementally, and committed without a quorum as a result (bug: leader_commits_alone).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from enum import IntEnum

from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Configuration, ReplicaId


class VoteOutcome(IntEnum):
    PENDING = 1
    WON = 2
    LOST = 3


def majority(voters: int) -> int:
    """Return the size of the smallest majority of `voters` voters. `voters` must be at least 1."""
    if voters < 1:
        raise InvariantViolated(f"a quorum needs at least one voter, not {voters}")
    return voters // 2 + 1


def quorum_index(matches: Sequence[int]) -> int:
    """Return the highest index that a majority has reached, given one index per voter. [9, 4, 7] gives 7."""
    needed = majority(len(matches))
    return sorted(matches, reverse=True)[needed - 1]


def vote_outcome(voters: Collection[int], *, granted: Collection[int], refused: Collection[int]) -> VoteOutcome:
    """Return the state of an election among `voters`, ignoring responses from other replicas.

    A voter that both refused and granted counts as granted. A voter may grant a vote that it refused earlier, but it
    never withdraws a vote.
    """
    needed = majority(len(voters))
    yes = sum(1 for voter in voters if voter in granted)
    if yes >= needed:
        return VoteOutcome.WON
    no = sum(1 for voter in voters if voter in refused and voter not in granted)
    if len(voters) - no < needed:
        return VoteOutcome.LOST
    return VoteOutcome.PENDING


# --- quorums of a configuration -------------------------------------------------------------------------------------


def electorates(configuration: Configuration) -> tuple[tuple[ReplicaId, ...], ...]:
    """Return the sets of voters that must each supply a majority."""
    return (configuration.voters, configuration.outgoing) if configuration.outgoing else (configuration.voters,)


def has_quorum(configuration: Configuration, members: Collection[ReplicaId]) -> bool:
    """Return whether `members` include a majority of every electorate. Non-voters do not count."""
    return all(
        sum(1 for voter in voters if voter in members) >= majority(len(voters)) for voters in electorates(configuration)
    )


def election_outcome(
    configuration: Configuration, *, granted: Collection[ReplicaId], refused: Collection[ReplicaId]
) -> VoteOutcome:
    """Return the state of an election. It is won if won in every electorate, and lost if lost in any."""
    outcomes = [vote_outcome(voters, granted=granted, refused=refused) for voters in electorates(configuration)]
    if VoteOutcome.LOST in outcomes:
        return VoteOutcome.LOST
    return VoteOutcome.PENDING if VoteOutcome.PENDING in outcomes else VoteOutcome.WON


def committed_index(configuration: Configuration, matches: Mapping[ReplicaId, int]) -> int:
    """Return the highest index that a majority of every electorate has reached. Missing voters count as index 0.

    Example: replicas 1 to 5 have reached [9, 8, 5, 4, 2]. The old voters {1, 2, 3} have a majority at 8 and the new
    voters {3, 4, 5} at 4, so the result is 4.
    """
    return min(quorum_index([matches.get(voter, 0) for voter in voters]) for voters in electorates(configuration))
