"""Run a group in which each distinct pair of a machine's state and an input reaches the real core only once.

A search visits millions of states of the group, but they combine only thousands of states of single machines.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import NamedTuple

from paramserver.consensus.core.interface import ReplicaId
from tests.unit.consensus.core.search import states
from tests.unit.consensus.core.search.group import Group
from tests.unit.consensus.core.search.laws import History
from tests.unit.consensus.core.search.machine import Input, Machine, Outcome, View


@dataclass(slots=True, eq=False)
class MachineState:
    saved: bytes
    view: View
    steps: dict[Input, Step] = field(default_factory=dict)


class Step(NamedTuple):
    after: MachineState
    outcome: Outcome
    sent: int
    """The messages of the outcome, as a set of bits."""


class GroupState(NamedTuple):
    machines: tuple[MachineState, ...]
    history: History


class CachedGroup(Group):
    """A group that can return to any earlier state. The cache recognizes an input by its identity."""

    def __init__(self, *machines: Machine) -> None:
        super().__init__()
        self.deliveries: list[Input] = []
        """All messages that were ever sent. Bit n of a set of messages stands for item n."""
        self.sent = 0
        """The messages that were sent since `enter`, as a set of bits."""
        self._bits: dict[Input, int] = {}
        self._messages: dict[tuple, Input] = {}
        """The one input that delivers each distinct message."""
        self._known_states: dict[Hashable, MachineState] = {}
        self._known_views: dict[View, View] = {}
        self._machines: dict[ReplicaId, MachineState] = {one.host.replica: self._state_of(one) for one in machines}
        self.enter(self.state())

    def state(self) -> GroupState:
        return GroupState(tuple(self._machines.values()), self.history)

    def enter(self, state: GroupState) -> None:
        self._machines = dict(zip(self._machines, state.machines, strict=True))
        self.views = {replica: machine.view for replica, machine in self._machines.items()}
        self.history = state.history
        self.sent = 0

    def _run(self, one: Input) -> Outcome:
        before = self._machines[one.replica]
        step = before.steps.get(one)
        if step is None:
            step = before.steps[one] = self._run_on_copy(before, one)
        self._machines[one.replica] = step.after
        self.sent |= step.sent
        return step.outcome

    def _run_on_copy(self, before: MachineState, one: Input) -> Step:
        machine = states.load(before.saved)
        sent, reads = machine.run(one)
        sent = tuple(self._messages.setdefault(message.arguments, message) for message in sent)
        after = self._state_of(machine)
        return Step(after, Outcome(sent, reads, after.view), sum({self._bit_of(message) for message in sent}))

    def _state_of(self, machine: Machine) -> MachineState:
        states.simplify(machine)
        key = states.identify(machine)
        state = self._known_states.get(key)
        if state is None:
            view = machine.view()
            state = self._known_states[key] = MachineState(
                states.save(machine), self._known_views.setdefault(view, view)
            )
        return state

    def _bit_of(self, message: Input) -> int:
        if message not in self._bits:
            self._bits[message] = 1 << len(self.deliveries)
            self.deliveries.append(message)
        return self._bits[message]
