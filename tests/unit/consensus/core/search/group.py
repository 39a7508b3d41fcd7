"""Connect the machines of a group to the laws, so that every input is checked."""

from __future__ import annotations

from abc import ABC, abstractmethod

from paramserver.consensus.core.interface import ReplicaId
from tests.unit.consensus.core.search import laws
from tests.unit.consensus.core.search.laws import History, Violation
from tests.unit.consensus.core.search.machine import RESTARTS, Input, Machine, Outcome, View


class Group(ABC):
    """The replicas of one group and their history. It has no network, so the caller decides which messages arrive."""

    def __init__(self) -> None:
        self.views: dict[ReplicaId, View] = {}
        self.history = History()

    @abstractmethod
    def _run(self, one: Input) -> Outcome:
        """Pass the input to its machine. The view must be the previous object if it has not changed."""

    def fire(self, one: Input) -> Outcome:
        """Pass the input to its machine and check the laws. Raises `Violation`, also if the core raises."""
        replica = one.replica
        if one.action == "read":
            self.history = laws.after_read_began(self.history, replica, *one.arguments)
        elif one.action in RESTARTS:
            self.history = laws.after_restart(self.history, replica)
        try:
            outcome = self._run(one)
        except Exception as error:
            raise Violation(f"exception: {one} raises {error!r}") from error
        before = self.views[replica]
        if outcome.view is not before:
            self.views[replica] = outcome.view
            self.history = laws.after_change(self.history, replica, before, self.views)
        for result in outcome.reads:
            self.history = laws.after_read_ended(self.history, replica, result)
        return outcome

    def probe(self) -> None:
        """Begin quorum reads whose second report arrives at any later time."""
        self.history = laws.after_probe(self.history, self.views)


class LiveGroup(Group):
    """A group that runs every input on its own machines."""

    def __init__(self, *machines: Machine) -> None:
        super().__init__()
        self.machines: dict[ReplicaId, Machine] = {}
        self._change_keys: dict[ReplicaId, tuple] = {}
        for machine in machines:
            self.add(machine)

    def add(self, machine: Machine) -> None:
        self.machines[machine.host.replica] = machine
        self.views[machine.host.replica] = machine.view()

    def _run(self, one: Input) -> Outcome:
        machine = self.machines[one.replica]
        sent, reads = machine.run(one)
        # Most inputs change nothing that the laws see, and a view costs more than the input itself.
        core = machine.host.core
        key = (core, core.change_key(), core.report(), len(machine.host.writing))
        if key == self._change_keys.get(one.replica):
            return Outcome(sent, reads, self.views[one.replica])
        self._change_keys[one.replica] = key
        return Outcome(sent, reads, machine.view())
