"""Decides whether a set of replicas is a quorum of a configuration.

The simulator uses these functions to check the consensus core, so they deliberately share no code with it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from paramserver.consensus.core.interface import Configuration, ReplicaId


def is_quorum(configuration: Configuration, holders: Collection[ReplicaId]) -> bool:
    """Return whether `holders` include a majority of the voters. A joint configuration also needs a majority of the
    outgoing voters.
    """
    halves = (configuration.voters, configuration.outgoing) if configuration.outgoing else (configuration.voters,)
    return all(sum(voter in holders for voter in half) > len(half) // 2 for half in halves)


def minority_at_most(configuration: Configuration, hit: Iterable[ReplicaId]) -> bool:
    """Return whether the voters outside `hit` still form a quorum."""
    return is_quorum(configuration, {*configuration.voters, *configuration.outgoing}.difference(hit))
