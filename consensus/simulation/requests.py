"""Checks that every proposal, read, transfer and membership change gets exactly one outcome (bug:
reads_dropped_in_silence).

A second outcome raises `Violated` immediately. When a process exits, its open requests no longer need an outcome.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import TypeVar

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.errors import Violated

T = TypeVar("T")


class Requests:
    def __init__(self) -> None:
        self._next = 0
        self._open: dict[int, tuple[NodeId, str]] = {}
        self.answered: Counter[str] = Counter()

    def begin(self, node: NodeId, what: str, done: Callable[[T], None]) -> Callable[[T], None]:
        """Register a request, and return a wrapper around `done` that must be called exactly once."""
        self._next += 1
        number = self._next
        self._open[number] = (node, what)
        finished = False

        def once(outcome: T) -> None:
            nonlocal finished
            if finished:
                raise Violated(f"node {node}: a second outcome of a {what}: {outcome}")
            finished = True
            self._open.pop(number, None)
            self.answered[f"{what}: {type(outcome).__name__}"] += 1
            done(outcome)

        return once

    def node_gone(self, node: NodeId) -> None:
        self._open = {number: one for number, one in self._open.items() if one[0] != node}

    def open(self) -> list[str]:
        return sorted({f"node {node} owes the outcome of a {what}" for node, what in self._open.values()})
