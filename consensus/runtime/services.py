"""What a node offers each of its groups.

Owns the bundle of interfaces (disk, worker threads, network, clock) and the slots that all groups share. Invariant:
everything here is used on the host's thread only. Must not know: Raft, what payloads mean.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import field
from typing import TypeVar

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.runtime.interface import Clock, LogWriter, WorkerThreads
from paramserver.consensus.runtime.options import RuntimeOptions
from paramserver.consensus.storage.interface import SnapshotStore
from paramserver.consensus.transport.interface import Channel, Envelope

T = TypeVar("T")
FILES_THREAD = "files"
"""The worker thread on which snapshot files are read, received and made durable, so that state machines need not
wait."""
LOADS_THREAD = "loads"
"""The worker thread on which entries are read back from the log for members that are behind."""


class Slots:
    """At most `count` holders at a time; others wait in order. Callers bound how many wait: one for each transfer or
    snapshot."""

    __slots__ = ("_free", "_waiting")

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiting: deque[Callable[[], bool]] = deque()

    def acquire(self, begin: Callable[[], bool]) -> None:
        """Call `begin` when there is a slot; it returns whether the slot is still wanted. The holder calls
        `release`."""
        self._waiting.append(begin)
        self._serve()

    def release(self) -> None:
        self._free += 1
        self._serve()

    def _serve(self) -> None:
        while self._free and self._waiting:
            self._free -= 1
            if not self._waiting.popleft()():
                self._free += 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Services:
    """`send` only queues; all messages that one input caused leave together at its end."""

    node: NodeId
    incarnation: int
    options: RuntimeOptions
    clock: Clock
    writer: LogWriter
    store: SnapshotStore
    threads: WorkerThreads
    send: Callable[[NodeId, Channel, Envelope], None]
    input: Callable[[], AbstractContextManager[bool]]
    """See `NodeRuntime.input`. It yields False when the node was stopped."""
    dropped: Counter[str]
    """What was dropped, by reason."""
    writing: Slots
    """One snapshot is written at a time."""
    sending: Slots
    log_busy: Callable[[], bool] = lambda: False
    """Whether appends wait to be flushed. Writing a snapshot lets them go first."""
    avoided: set[NodeId] = field(default_factory=set)
    """Nodes that should lead nothing where another voter can; changed in place by the node."""

    def run(self, thread: str, work: Callable[[], T], done: Callable[[T], None]) -> None:
        """Run `work` on a worker thread, and `done` as an input of its own, unless the node was stopped meanwhile."""

        def finished(result: T) -> None:
            with self.input() as running:
                if running:
                    done(result)

        self.threads.run(thread, work, finished)
