"""Simulated clients of the state machine in `ledger.py`. They time out, retry, follow redirects and crash.

A client has one command in flight at a time, and retries it with the same sequence number until it learns the outcome.
It records its results in the group's `History`, which checks them. A crashed client never restarts, and a new client
takes its place.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Protocol

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.runtime.interface import Committed, Outcome, ReadOutcome, Refused
from paramserver.consensus.simulation.cluster import Cluster
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.history import History, Line
from paramserver.consensus.simulation.ledger import Ledger, Op, Place, encode
from paramserver.consensus.simulation.linearizability import Operation
from paramserver.consensus.simulation.node import SimulatedNode
from paramserver.consensus.simulation.profile import between
from paramserver.consensus.simulation.schedule import MS

TIMEOUT_MS = (100, 600)
QUICK_TRIES = 3
"""The number of read timeouts after which the client starts to lengthen its timeout."""
PAUSE_MS = (5, 40)
"""The delay before a retry."""
THINK_MS = (0, 20)
OPS = (Op.LINE, Op.LINE, Op.WRITE, Op.ADD, Op.READ, Op.READ)


class ClientOwner(Protocol):
    """The workload that the clients belong to."""

    cluster: Cluster

    def nodes_of(self, group: GroupId) -> list[NodeId]: ...

    def node_of(self, group: GroupId, replica: int) -> NodeId: ...

    def next_number(self) -> int: ...


class Client:
    def __init__(
        self, group: GroupId, owner: ClientOwner, history: History, source: random.Random, commands_after: int
    ) -> None:
        self.group = group
        self.number = owner.next_number()
        self._owner = owner
        self._history = history
        self._random = source
        self._commands_after = commands_after
        self._left: int | None = None
        """The number of commands still to send, or None for no limit."""
        self._sequence = 0
        self._attempt = 0
        self._asked_us = 0
        self._gave_up = 0
        """The number of times that the current read has timed out.

        A retry starts the read from the beginning, so the timeout must grow until it covers a round trip. The timeout
        of an update does not grow, because the group applies an update even after its client stops waiting.
        """
        self._command = b""
        """The command in flight, or empty between commands."""
        self._op = Op.LINE
        self._value = 0
        self._target: NodeId = 0
        self._resting = False

    @property
    def name(self) -> str:
        return f"client {self.number}"

    @property
    def done(self) -> bool:
        return self._left is not None and self._left <= 0

    def heal(self) -> None:
        """Limit the client to a few more commands, now that the faults have ended.

        If the client completes them, the cluster has shown that it makes progress again.
        """
        self._left = self._commands_after
        if self._resting:
            self._resting = False
            self.next_command()

    def crash(self) -> None:
        """The client crashes, and the outcome of its command is never known. A new client takes its place."""
        if self._command:
            self._record(None, 0)
        self._owner.cluster.trace.add(self.name, "crashes")
        self.number = self._owner.next_number()
        self._sequence = 0
        self._command = b""
        self._attempt += 1
        if not self._resting:
            self._later(between(self._random, PAUSE_MS), self.next_command)

    def next_command(self) -> None:
        if self._command:
            return
        if self.done:
            self._resting = True
            return
        self._gave_up = 0
        self._op = self._random.choice(OPS)
        if self._op is Op.READ:
            self._command = b"a read"
        else:
            self._sequence += 1
            self._value = self._random.randrange(1, 1 << 40)
            filler = self._random.randbytes(self._random.choice((0, 20, 200, 3000)))
            self._command = encode(self.number, self._sequence, filler, self._op, self._value)
        self._asked_us = self._owner.cluster.scheduler.now_us
        self._ask()

    def _ask(self) -> None:
        cluster = self._owner.cluster
        self._attempt += 1
        attempt = self._attempt
        target = self._target or self._random.choice(self._owner.nodes_of(self.group))
        self._target = 0
        what = self._op.name.lower()
        if self._op is Op.READ:
            self._asked_us = cluster.scheduler.now_us
        cluster.trace.add(self.name, f"asks n{target} of group {self.group} for {what} {self._sequence}")
        self._travel(lambda: self._arrive(target, attempt))
        patience = max(1, self._gave_up - QUICK_TRIES)
        self._later(patience * between(self._random, TIMEOUT_MS), lambda: self._unanswered(attempt))

    def _later(self, delay_ms: int, action: Callable[[], None]) -> None:
        self._owner.cluster.scheduler.after(delay_ms * MS, action)

    def _travel(self, arrive: Callable[[], None]) -> None:
        """Send a message over the client's own link, which may drop it."""
        profile = self._owner.cluster.network.profile
        if self._random.randrange(1000) >= profile.client_loss_permille:
            self._owner.cluster.scheduler.after(between(self._random, profile.delay_us), arrive)

    def _arrive(self, target: NodeId, attempt: int) -> None:
        node = self._owner.cluster.nodes[target]
        client, sequence, command = self.number, self._sequence, self._command
        if attempt != self._attempt or not command:
            return
        if self._op is Op.READ:
            node.later(0, f"takes a read of {self.name}", lambda: self._read_at(node, attempt))
            return

        def answer(outcome: Outcome) -> None:
            self._travel(lambda: self._handle_outcome(attempt, client, sequence, outcome))

        def propose() -> None:
            handle = node.handles.get(self.group)
            if handle is not None:
                handle.propose(command, crc32c(command), self._owner.cluster.requests.begin(target, "proposal", answer))

        node.later(0, f"takes {sequence} of {self.name}", propose)

    def _read_at(self, node: SimulatedNode, attempt: int) -> None:
        """Read from the replica on `node`. The result is the replica's state once it has reached the read index."""
        handle, client, asked_us = node.handles.get(self.group), self.number, self._asked_us
        if handle is None:
            return
        committed = self._owner.cluster.committed(self.group)

        def may_answer(outcome: ReadOutcome) -> None:
            if isinstance(outcome, Refused):
                self._travel(lambda: self._handle_refusal(attempt, outcome))
                return
            machine = node.machines[self.group].inner
            if outcome.index < committed or outcome.age_ms < 0:
                raise Violated(
                    f"group {self.group}, node {node.node}: a read that was asked for when {committed} entries were "
                    f"committed may be answered at {outcome}"
                )
            if isinstance(machine, Ledger):
                value = (machine.register, machine.counter)
                self._travel(lambda: self._handle_read_result(attempt, client, asked_us, value))

        handle.read_index(self._owner.cluster.requests.begin(node.node, "read", may_answer))

    def _handle_read_result(self, attempt: int, client: int, asked_us: int, value: tuple[int, int]) -> None:
        cluster = self._owner.cluster
        cluster.trace.add(self.name, f"reads {value} of group {self.group}")
        # The client may have stopped waiting for this response. Record it anyway, because it must be linearizable too.
        self._history.read(*value, asked_us, cluster.scheduler.now_us, f"client {client}")
        if attempt == self._attempt and client == self.number:
            self._finished()

    def _handle_outcome(self, attempt: int, client: int, sequence: int, outcome: Outcome) -> None:
        if client != self.number:
            return  # The client that sent the request has crashed.
        if isinstance(outcome, Committed) and isinstance(outcome.result, Place):
            # The client may have stopped waiting for this attempt. Record the response anyway, because it still
            # acknowledges the command.
            self._handle_place(sequence, outcome.result)
            return
        if isinstance(outcome, Refused):
            self._handle_refusal(attempt, outcome)
        elif attempt == self._attempt:
            self._retry(attempt, type(outcome).__name__)

    def _handle_refusal(self, attempt: int, outcome: Refused) -> None:
        if attempt == self._attempt:
            if outcome.leader and self._random.randrange(4):
                self._target = self._owner.node_of(self.group, outcome.leader)
            self._retry(attempt, type(outcome).__name__)

    def _handle_place(self, sequence: int, place: Place) -> None:
        cluster = self._owner.cluster
        cluster.trace.add(self.name, f"hears: {sequence} stands at {place.position} of group {self.group}")
        now_us = cluster.scheduler.now_us
        self._history.promised(Line(self.number, sequence, place.position, self._asked_us, now_us))
        if sequence != self._sequence or not self._command or self._op is Op.READ:
            return
        self._record(now_us, place.value)
        self._finished()

    def _finished(self) -> None:
        self._attempt += 1
        self._command = b""
        if self._left is not None:
            self._left -= 1
        self._later(between(self._random, THINK_MS), self.next_command)

    def _record(self, answered_us: int | None, value: int) -> None:
        if self._op is Op.WRITE:
            done = Operation("write", self._value, None, self._asked_us, answered_us, self.name)
        elif self._op is Op.ADD:
            done = Operation("add", self._value, value, self._asked_us, answered_us, self.name)
        else:
            return
        if answered_us is None:
            self._history.unknown(self.number, self._sequence, done)
        else:
            self._history.change(done)

    def _unanswered(self, attempt: int) -> None:
        if attempt == self._attempt:
            self._gave_up += self._op is Op.READ
            self._retry(attempt, "no answer")

    def _retry(self, attempt: int, why: str) -> None:
        if attempt != self._attempt:
            return
        self._attempt += 1
        attempt = self._attempt
        self._owner.cluster.counts[f"client: {why}"] += 1
        self._later(between(self._random, PAUSE_MS), lambda: self._ask_unless(attempt))

    def _ask_unless(self, attempt: int) -> None:
        if attempt == self._attempt:
            self._ask()
