"""Checks whether a history of operations on a register or a counter is linearizable (Herlihy and Wing).

A history is linearizable if each operation can be treated as taking effect at one instant between its request and its
response. For example, if write(1) returns at 10 ms and there are no other writes, a read that starts at 11 ms must
return 1. A read that overlaps the write may return 0 or 1.

The search is Wing and Gong's, with Lowe's improvements ("Testing for linearizability", 2017). It walks the history in
time order and keeps every possible configuration. A configuration is a state of the object plus the set of pending
operations that have already taken effect. The search lets an operation take effect as late as possible, which is when a
response requires it. An operation with an unknown outcome may take effect at any later time, or never.

The verdict is exact. If the search exceeds its work limit, the verdict is "undecided". Each object is checked
separately, which is sound because a history is linearizable if each object's part of it is (locality).
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from enum import Enum
from typing import Any, Protocol, TypeAlias

from paramserver.consensus.core.dataclass import dataclass

State: TypeAlias = Hashable
WORK_MAX = 200_000
"""The maximum number of search steps per history."""
FOREVER = 1 << 62


@dataclass(frozen=True, slots=True)
class Operation:
    """One client operation. If `answered_us` is None, the outcome is unknown and `result` is ignored."""

    action: str
    argument: Any
    result: Any
    asked_us: int
    answered_us: int | None
    who: str = ""

    def describe(self) -> str:
        until = "never" if self.answered_us is None else f"{self.answered_us / 1000:.3f}"
        answer = "?" if self.answered_us is None else repr(self.result)
        shown = "" if self.argument is None else repr(self.argument)
        return f"{self.asked_us / 1000:11.3f} .. {until:>11} ms  {self.who:<10} {self.action}({shown}) -> {answer}"


class Kind(Protocol):
    """The sequential specification of an object."""

    initial: State

    def apply(self, state: State, operation: Operation) -> tuple[State, Any]:
        """Return the state after the operation, and the operation's result."""


class Register:
    """A register. `write(value)` returns None, and `read()` returns the value."""

    initial: State = 0

    def apply(self, state: State, operation: Operation) -> tuple[State, Any]:
        if operation.action == "write":
            return operation.argument, None
        return state, state


class Counter:
    """A counter. `add(amount)` returns the new sum, and `read()` returns the sum."""

    initial: State = 0

    def apply(self, state: State, operation: Operation) -> tuple[State, Any]:
        if operation.action == "add":
            total = state + operation.argument
            return total, total
        return state, state


class Answer(Enum):
    LINEARIZABLE = "linearizable"
    NOT = "not linearizable"
    UNDECIDED = "undecided"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a check. `stuck` is the operation that no valid order explains. `work` counts search steps."""

    answer: Answer
    work: int
    stuck: Operation | None = None


Configuration: TypeAlias = tuple[State, frozenset[int]]
"""A state, and the pending operations that have already taken effect in it."""


def check(history: Iterable[Operation], kind: Kind, *, work_max: int = WORK_MAX) -> Verdict:
    """Check the history of one object. Reads with an unknown outcome constrain nothing and are ignored."""
    operations = [each for each in history if each.answered_us is not None or each.action != "read"]
    return _Search(operations, kind, work_max).run()


class _TooMuch(Exception):
    pass


class _Search:
    def __init__(self, operations: Sequence[Operation], kind: Kind, work_max: int) -> None:
        self._operations = operations
        self._kind = kind
        self._work_max = work_max
        self._work = 0
        self._pending: list[int] = []
        """The pending operations in request order. Operations with an unknown outcome stay pending forever."""

    def run(self) -> Verdict:
        configurations: set[Configuration] = {(self._kind.initial, frozenset())}
        try:
            for number, is_answer in self._events():
                if not is_answer:
                    self._pending.append(number)
                    continue
                configurations = self._answered(configurations, number)
                self._pending.remove(number)
                if not configurations:
                    return Verdict(Answer.NOT, self._work, self._operations[number])
        except _TooMuch:
            return Verdict(Answer.UNDECIDED, self._work)
        return Verdict(Answer.LINEARIZABLE, self._work)

    def _events(self) -> list[tuple[int, bool]]:
        """Return (operation number, is a response) pairs in time order.

        At equal times requests come before responses, so the two operations count as overlapping.
        """
        events = []
        for number, operation in enumerate(self._operations):
            events.append((operation.asked_us, 0, number))
            if operation.answered_us is not None:
                events.append((operation.answered_us, 1, number))
        return [(number, bool(is_answer)) for _, is_answer, number in sorted(events)]

    def _answered(self, configurations: set[Configuration], number: int) -> set[Configuration]:
        """Return every configuration in which operation `number` has taken effect with its recorded result."""
        found: set[Configuration] = set()
        reads = frozenset(each for each in self._pending if self._operations[each].action == "read")
        seen = _Seen(frozenset(each for each in self._pending if self._operations[each].answered_us is None), reads)
        changes = [each for each in self._pending if each not in reads]
        # Search breadth-first, so that configurations with fewer applied updates are visited first. `seen` can then use
        # them to prune the redundant configurations that follow.
        level = {each for each in map(self._with_reads(reads), configurations) if seen.add(each)}
        while level:
            following: set[Configuration] = set()
            for state, effective in level:
                if number in effective:
                    found.add((state, effective - {number}))
                    continue
                for each in changes:
                    after = None if each in effective else self._effect(state, each)
                    if after is None:
                        continue
                    reached = self._with_reads(reads)((after[0], effective | {each}))
                    if seen.add(reached):
                        following.add(reached)
            level = following
        return found

    def _with_reads(self, reads: frozenset[int]) -> Callable[[Configuration], Configuration]:
        """Return a function that applies every pending read whose result matches the current state.

        Applying a read early is safe, because a read changes nothing.
        """

        def close(configuration: Configuration) -> Configuration:
            state, effective = configuration
            now = [each for each in reads - effective if self._effect(state, each) is not None]
            return (state, effective.union(now)) if now else configuration

        return close

    def _effect(self, state: State, number: int) -> tuple[State] | None:
        """Return the state after the operation in a 1-tuple, or None if its result would differ from the recorded
        result.
        """
        self._work += 1
        if self._work > self._work_max:
            raise _TooMuch
        operation = self._operations[number]
        after, result = self._kind.apply(state, operation)
        if operation.answered_us is not None and result != operation.result:
            return None
        return (after,)


class _Seen:
    """The visited configurations, used to prune the search.

    Call an operation *open* if its outcome is unknown. Suppose that configurations A and B differ only in which reads
    and open operations they have applied. B is redundant if two conditions hold: B has applied every open operation
    that A has, and A has applied every read that B has. A can then do everything that B can. It can still apply the
    remaining open operations later, and an applied read imposes no further constraint.
    """

    def __init__(self, unknown: frozenset[int], reads: frozenset[int]) -> None:
        self._unknown = unknown
        self._reads = reads
        self._both = unknown | reads
        self._kept: dict[tuple[State, frozenset[int]], list[tuple[frozenset[int], frozenset[int]]]] = {}

    def add(self, configuration: Configuration) -> bool:
        """Add a configuration. Return False if it was already visited or is redundant."""
        state, effective = configuration
        kept = self._kept.setdefault((state, effective - self._both), [])
        used, done = effective & self._unknown, effective & self._reads
        if any(fewer <= used and more >= done for fewer, more in kept):
            return False
        kept.append((used, done))
        return True
