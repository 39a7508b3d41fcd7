"""Records the requests and responses of one group's clients, and checks them at the end of a run.

The clients use a state machine with an append-only list (the ledger), a register and a counter. Every command appends
one line to the ledger (see `ledger.py`). The checks are:

* Every acknowledged line is at the position that its response reported, and no line appears twice.
* If line A was acknowledged before line B was requested, A has the lower position.
* The histories of the register and the counter are linearizable.
"""

from __future__ import annotations

from dataclasses import replace

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.ledger import Ledger
from paramserver.consensus.simulation.linearizability import FOREVER, Answer, Counter, Operation, Register, check

SHOWN = 25
"""The number of operations that a linearizability failure prints."""


@dataclass(frozen=True, slots=True)
class Line:
    """An acknowledged ledger line. Times are in microseconds of virtual time."""

    client: int
    sequence: int
    position: int
    asked_us: int
    acknowledged_us: int


class History:
    """The client operations of one group."""

    def __init__(self, group: GroupId) -> None:
        self.group = group
        self.undecided = 0
        """The number of linearizability checks that reached their work limit without a verdict."""
        self._lines: dict[tuple[int, int], Line] = {}
        self._register: list[Operation] = []
        self._counter: list[Operation] = []
        self._unknown: list[tuple[int, int, Operation]] = []
        """The (client, sequence, operation) of each operation whose client crashed before it learned the outcome."""

    @property
    def acknowledged(self) -> int:
        return len(self._lines)

    @property
    def operations(self) -> int:
        """The number of responses that `check` covers."""
        return len(self._lines) + sum(each.action == "read" for each in (*self._register, *self._counter))

    def promised(self, line: Line) -> bool:
        """Record the acknowledged position of a line. Return False if the line was acknowledged before."""
        known = self._lines.setdefault((line.client, line.sequence), line)
        if known.position != line.position:
            raise Violated(f"group {self.group}: {line} was acknowledged earlier at another position: {known}")
        return known is line

    def change(self, operation: Operation) -> None:
        """Record a write to the register or an addition to the counter, with its result."""
        (self._register if operation.action == "write" else self._counter).append(operation)

    def unknown(self, client: int, sequence: int, operation: Operation) -> None:
        """Record an operation whose client crashed before it learned the outcome."""
        self._unknown.append((client, sequence, operation))

    def read(self, register: int, counter: int, asked_us: int, answered_us: int, who: str) -> None:
        """Record a read of both the register and the counter. The two values are checked separately."""
        self._register.append(Operation("read", None, register, asked_us, answered_us, who))
        self._counter.append(Operation("read", None, counter, asked_us, answered_us, who))

    # --- checks ---

    def check(self, ledger: Ledger) -> None:
        """Check the history against the final ledger, on which all replicas agree. Raises `Violated`."""
        if len(set(ledger.lines)) != len(ledger.lines):
            twice = sorted({line for line in ledger.lines if ledger.lines.count(line) > 1})
            raise Violated(f"group {self.group}: lines appear twice: {twice}")
        for line in self._lines.values():
            found = ledger.lines[line.position] if line.position < len(ledger.lines) else None
            if found != (line.client, line.sequence):
                raise Violated(f"group {self.group}: {line} was acknowledged, but that position holds {found}")
        self._check_order()
        self._resolve(ledger)
        self._check_history("register", self._register, Register())
        self._check_history("counter", self._counter, Counter())

    def _resolve(self, ledger: Ledger) -> None:
        """Use the final ledger to decide whether each crashed client's last operation took effect.

        Leaving these outcomes unknown would make the linearizability check very slow.
        """
        for client, sequence, operation in self._unknown:
            last, _, answered = ledger.last.get(client, (0, 0, 0))
            if last == sequence:
                result = answered if operation.action == "add" else None
                self.change(replace(operation, result=result, answered_us=FOREVER))
        self._unknown.clear()

    def _check_order(self) -> None:
        """Check that line A precedes line B whenever A was acknowledged before B was requested."""
        by_end = sorted(self._lines.values(), key=lambda line: line.acknowledged_us)
        ended, highest = 0, -1
        for line in sorted(self._lines.values(), key=lambda line: line.asked_us):
            while by_end[ended].acknowledged_us < line.asked_us:
                highest = max(highest, by_end[ended].position)
                ended += 1
            if line.position < highest:
                raise Violated(f"group {self.group}: {line} precedes line {highest}, acknowledged earlier")

    def _check_history(self, name: str, history: list[Operation], kind: Register | Counter) -> None:
        verdict = check(history, kind)
        if verdict.answer is Answer.UNDECIDED:
            self.undecided += 1
        if verdict.answer is not Answer.NOT or verdict.stuck is None:
            return
        until = verdict.stuck.answered_us or 0
        near = sorted((each for each in history if each.asked_us <= until), key=lambda each: each.asked_us)[-SHOWN:]
        lines = "\n".join(f"{'>' if each is verdict.stuck else ' '} {each.describe()}" for each in near)
        raise Violated(
            f"group {self.group}: the history of the {name} is not linearizable at the line marked >\n{lines}"
        )
