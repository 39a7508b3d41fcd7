"""Search all runs of a scope breadth-first on the real cores, and report the shortest run that breaks a law.

    python -m tests.unit.consensus.core.search.explorer raft reads

A position of the search consists of the group's state, the messages that were ever sent, and the remaining budget. Any
of those messages may arrive again. A position with more messages can therefore do whatever one with fewer can, and the
search skips the latter.

The search runs on cached and simplified states (states.py). It repeats a failing run on new cores before it reports it.
"""

from __future__ import annotations

import argparse
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from paramserver.consensus.core.protocols import CORES
from tests.unit.consensus.core.search.cached_group import CachedGroup, GroupState
from tests.unit.consensus.core.search.group import LiveGroup
from tests.unit.consensus.core.search.laws import Violation
from tests.unit.consensus.core.search.machine import Input, Machine, Outcome
from tests.unit.consensus.core.search.moves import Move, Scope, play, possible_moves
from tests.unit.consensus.core.search.scopes import SCOPES

Budget = tuple[int, ...]
"""The remaining number of moves of each kind, in the order of `Scope.budget`."""


@dataclass(slots=True, eq=False)
class Node:
    """A state of the group, and what the search knows about it. Sets of messages are integers with one bit each."""

    state: GroupState
    edges: dict[str, list[Edge]] = field(default_factory=dict)
    """The results of all moves of each kind, except replays."""
    replayed: int = 0
    """The messages that the search has delivered in this state."""
    replays: list[tuple[int, Edge]] = field(default_factory=list)
    """The bit and the result of each of those messages that had an effect."""
    visits: dict[Budget, list[int]] = field(default_factory=dict)
    """The sets of messages with which the search has reached this state."""


class Edge(NamedTuple):
    move: Move
    target: Node
    sent: int


class Position(NamedTuple):
    node: Node
    messages: int
    budget: Budget
    previous: Position | None = None
    move: Move | None = None

    def moves(self) -> list[Move]:
        return [] if self.previous is None else [*self.previous.moves(), self.move]


class Explorer:
    def __init__(self, protocol: str, scope: Scope) -> None:
        self._protocol = protocol
        self._scope = scope
        self._kinds = list(scope.budget)
        self._group = CachedGroup(*scope.machines(protocol))
        self._nodes: dict[GroupState, Node] = {}
        self.positions = 0

    def exhaust(self) -> None:
        """Visit every position of the scope. Raises `Violation` with the moves that lead to it."""
        self._play_opening()
        queue = deque([Position(self._current_node(), self._group.sent, tuple(self._scope.budget.values()))])
        while queue:
            for position in self._successors(queue.popleft()):
                self.positions += 1
                if any(position.budget):
                    queue.append(position)

    def _play_opening(self) -> None:
        try:
            for move in self._scope.opening:
                play(self._group, move)
        except Violation as violation:
            raise self._confirmed(violation, list(self._scope.opening)) from violation

    def _successors(self, position: Position) -> Iterator[Position]:
        """Yield the positions after one more move, unless an earlier position covers them."""
        for place, kind in enumerate(self._kinds):
            if not position.budget[place]:
                continue
            budget = (*position.budget[:place], position.budget[place] - 1, *position.budget[place + 1 :])
            may_replay = "replay" in self._kinds and budget[self._kinds.index("replay")] > 0
            for edge in self._replays(position) if kind == "replay" else self._edges(position, kind):
                messages = position.messages | edge.sent if may_replay else 0
                visits = edge.target.visits.setdefault(budget, [])
                if not _is_covered(messages, visits):
                    visits.append(messages)
                    yield Position(edge.target, messages, budget, position, edge.move)

    def _edges(self, position: Position, kind: str) -> list[Edge]:
        node = position.node
        if kind not in node.edges:
            self._group.enter(node.state)
            moves = list(possible_moves(self._group, self._scope, kind))
            distinct: dict[tuple[Node, int], Edge] = {}
            for move in moves:
                edge = self._follow(position, move)
                distinct.setdefault((edge.target, edge.sent), edge)
            node.edges[kind] = list(distinct.values())
        return node.edges[kind]

    def _replays(self, position: Position) -> list[Edge]:
        node = position.node
        untried = position.messages & ~node.replayed
        while untried:
            number = untried.bit_length() - 1
            untried ^= 1 << number
            edge = self._follow(position, Move("replay", self._group.deliveries[number]))
            if edge.sent or edge.target is not node:
                node.replays.append((1 << number, edge))
        node.replayed |= position.messages
        return [edge for bit, edge in node.replays if bit & position.messages]

    def _follow(self, position: Position, move: Move) -> Edge:
        self._group.enter(position.node.state)
        try:
            play(self._group, move)
        except Violation as violation:
            raise self._confirmed(violation, [*self._scope.opening, *position.moves(), move]) from violation
        return Edge(move, self._current_node(), self._group.sent)

    def _current_node(self) -> Node:
        state = self._group.state()
        node = self._nodes.get(state)
        if node is None:
            node = self._nodes[state] = Node(state)
        return node

    def _confirmed(self, violation: Violation, moves: list[Move]) -> Exception:
        """Repeat a failing run on new cores, and return the error to raise."""
        script = "".join(f"\n  {move}" for move in moves)
        group = _RecordingGroup(*self._scope.machines(self._protocol))
        try:
            for move in moves:
                if move.kind == "replay" and move.stimulus.arguments not in group.messages:
                    break
                play(group, move)
        except Violation as repeated:
            return Violation(f"{repeated}, after these moves on {self._protocol}:{script}")
        return RuntimeError(f"new cores do not repeat {violation!r}, so states.py merges different states:{script}")


def _is_covered(messages: int, visits: list[int]) -> bool:
    return any(messages | earlier == earlier for earlier in visits)


class _RecordingGroup(LiveGroup):
    """A live group that remembers its messages, so that a repeated run cannot replay one that was never sent."""

    def __init__(self, *machines: Machine) -> None:
        super().__init__(*machines)
        self.messages: set[tuple] = set()

    def _run(self, one: Input) -> Outcome:
        outcome = super()._run(one)
        self.messages.update(message.arguments for message in outcome.sent)
        return outcome


def main() -> None:
    parser = argparse.ArgumentParser(description="Check every run of a scope on the real consensus cores.")
    parser.add_argument("protocol", choices=list(CORES))
    parser.add_argument("scope", choices=list(SCOPES))
    options = parser.parse_args()
    explorer = Explorer(options.protocol, SCOPES[options.scope])
    explorer.exhaust()
    cost = f"{explorer.positions:,} states, {time.process_time():.0f} s of CPU time"
    print(f"exhausted the scope {options.scope} on {options.protocol} without a violation ({cost})")


if __name__ == "__main__":
    main()
