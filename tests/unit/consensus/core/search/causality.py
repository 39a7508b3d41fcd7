"""Check the causal law: a read succeeds only if its replica has heard from a quorum since the read began.

A replica hears from another directly, or through a chain of messages. Without such a chain, the quorum could have
elected another leader without the replica noticing. The law therefore reveals a faulty confirmation even in a run that
has no second leader, and so needs far fewer seeds than a stale read does.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from paramserver.consensus.core.interface import ReplicaId, Role
from tests.unit.consensus.core.search.laws import Violation
from tests.unit.consensus.core.search.machine import Input, Outcome, View, Voters

Heard = Mapping[ReplicaId, int]
"""A vector clock: for each replica, the number of its latest input that has influenced this replica."""


class Causality:
    def __init__(self) -> None:
        self._inputs = 0
        self._heard: defaultdict[ReplicaId, Heard] = defaultdict(dict)
        self._carried: dict[Input, Heard] = {}
        """What the sender of each message had heard."""
        self._read_began: dict[int, int] = {}
        """The number of each open read's input, by token. The driver never repeats a token."""
        self._last_led: dict[Voters, int] = {}
        """The number of the latest input during which a leader had these voters."""

    def check(self, one: Input, before: View, outcome: Outcome) -> None:
        """Record an input and its outcome. Raises `Violation` if a read succeeded too early."""
        self._inputs += 1
        heard = self._heard[one.replica] = self._heard_after(one)
        for message in outcome.sent:
            self._carried[message] = heard
        for view in (before, outcome.view):
            if view.role is Role.LEADER:
                self._last_led[view.voters] = self._inputs
        if one.action == "read":
            self._read_began[one.arguments[0]] = self._inputs
        for result in outcome.reads:
            began = self._read_began.pop(result.token)
            if not result.refused:
                self._check_read(one.replica, began)

    def _heard_after(self, one: Input) -> Heard:
        heard = dict(self._heard[one.replica])
        heard[one.replica] = self._inputs
        for replica, number in self._carried.get(one, {}).items():
            heard[replica] = max(number, heard.get(replica, 0))
        return heard

    def _check_read(self, replica: ReplicaId, began: int) -> None:
        recent = {other for other, number in self._heard[replica].items() if number >= began}
        if not any(voters.is_quorum(recent) for voters, number in self._last_led.items() if number >= began):
            raise Violation(f"causality: replica {replica} confirms a read, but has heard only from {sorted(recent)}")
