"""Derives commits, elections and replication lag from repeated samples of the servers' status. It does no I/O."""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from paramserver.admin import status
from paramserver.consensus.core.paxos.ballot import BALLOTS_PER_ROUND
from paramserver.consensus.core.protocols import PAXOS


@dataclass(frozen=True, slots=True)
class Position:
    """The sum of all commit indexes, each group's term (or Paxos round), and the groups that their preferred leader
    leads.
    """

    commits: int
    terms: Mapping[int, int]
    settled: frozenset[int]

    def elections_until(self, later: Position) -> int:
        """Count the elections, except for one per group that has yet to return to its preferred leader."""
        return sum(max(0, later.terms[one] - term - (one not in self.settled)) for one, term in self.terms.items())


class Replication:
    """The history of one cluster. It is thread-safe.

    A replica's lag is the age of the oldest committed entry that it has never applied. Entries that are older than the
    replica do not count. The lag is accurate to about one sampling interval.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._terms: dict[int, int] = {}
        self._commits: dict[int, list[tuple[int, float]]] = {}
        """The commit indexes of each group, with the time at which each was first seen."""
        self._applied: dict[tuple[int, int], int] = {}
        self._incarnations: dict[tuple[int, int], int] = {}
        self._lag_s = 0.0

    def add(self, answers: Sequence[status.Answer], time_s: float) -> Position:
        replicas = [(node, one) for node in status.reached(answers) for one in node.groups if not one.removed]
        with self._lock:
            for node, one in replicas:
                term = one.term // BALLOTS_PER_ROUND if node.protocol == PAXOS else one.term
                self._terms[one.group] = max(self._terms.get(one.group, 0), term)
                commits = self._commits.setdefault(one.group, [(0, time_s)])
                if one.commit_index > commits[-1][0]:
                    commits.append((one.commit_index, time_s))
                key = one.group, one.replica
                before = self._applied.get(key, commits[-1][0])
                self._applied[key] = max(before, one.applied_index)
                restarted = self._incarnations.get(key, node.incarnation) != node.incarnation
                self._incarnations[key] = node.incarnation
                applied = before if restarted else self._applied[key]  # It may have caught up between two samples.
                if (missing := bisect_right(commits, (applied, float("inf")))) < len(commits):
                    self._lag_s = max(self._lag_s, time_s - commits[missing][1])
            settled = frozenset(one.group for _, one in replicas if one.leads and one.members[0].replica == one.replica)
            return Position(sum(own[-1][0] for own in self._commits.values()), dict(self._terms), settled)

    def take_lag_ms(self) -> float:
        """Return the largest lag since the last call."""
        with self._lock:
            lag_s, self._lag_s = self._lag_s, 0.0
        return round(lag_s * 1000, 1)
