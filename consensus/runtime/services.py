"""Bundle the resources that a node shares among its groups: the disk, worker threads, network and clock.

Use these objects only on the event loop thread, unless their own documentation allows otherwise.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sized
from contextlib import AbstractContextManager
from dataclasses import field
from typing import TypeVar

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.runtime.disk import WatchedWriter
from paramserver.consensus.runtime.disk_share import DiskShare
from paramserver.consensus.runtime.interface import APPLY_THREAD, Clock, WorkerThreads
from paramserver.consensus.runtime.options import RuntimeOptions
from paramserver.consensus.runtime.recovered_bytes import RecoveredBytes
from paramserver.consensus.storage.interface import SnapshotStore
from paramserver.consensus.transport.interface import Channel, Envelope

T = TypeVar("T")
FILES_THREAD = "files"
"""The name of the worker thread for snapshot file I/O, which keeps that work off the apply thread."""
LOADS_THREAD = "loads"
"""The name of the worker thread that reads entries from disk for lagging followers."""


class Slots:
    """A callback-based semaphore with `count` slots. Waiters are served in order.

    The queue needs no limit of its own, because each snapshot or transfer adds only one waiter.
    """

    __slots__ = ("_free", "_waiting")

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiting: deque[Callable[[], bool]] = deque()

    def all_taken(self) -> bool:
        return not self._free

    def acquire(self, begin: Callable[[], bool]) -> None:
        """Call `begin` when a slot is free.

        If `begin` returns True, the caller holds the slot and must call `release` later. If it returns False, the slot
        goes to the next waiter.
        """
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


@dataclass(slots=True)
class ApplyLoad:
    """Whether the committed entries of all groups that wait for the apply thread exceed `applying_bytes_max`.

    That happens while a node replays its log or loads a snapshot. Further entries then wait on disk, not in memory.
    """

    congested: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Services:
    """The resources of a node. `send` only queues a message, which is sent when the outermost `event_scope` exits."""

    node: NodeId
    incarnation: int
    options: RuntimeOptions
    clock: Clock
    writer: WatchedWriter
    share: DiskShare
    """Every append of a replica goes through this queue, instead of directly to `writer`."""
    store: SnapshotStore
    threads: WorkerThreads
    send: Callable[[NodeId, Channel, Envelope], None]
    has_backlog: Callable[[NodeId], bool]
    """See `Transport.has_backlog`."""
    event_scope: Callable[[], AbstractContextManager[bool]]
    """See `NodeRuntime.event_scope`. Entering the scope returns False if the node has stopped."""
    dropped: Counter[str]
    """The number of dropped messages and operations, by reason."""
    writing: Slots
    """The single slot for writing a snapshot, which makes the node's groups write one at a time."""
    sending: Slots
    groups: Sized
    """The groups that have a replica on this node."""
    log_busy: Callable[[], bool] = lambda: False
    """Returns whether log writes are pending. Snapshot writers give those writes priority."""
    dirty: dict[GroupId, None] = field(default_factory=dict)
    """The groups whose cores may have work ready, in the order of their events."""
    applying: ApplyLoad = field(default_factory=ApplyLoad)
    recovered: RecoveredBytes = field(default_factory=RecoveredBytes)
    avoided: set[NodeId] = field(default_factory=set)
    """The nodes that should not lead a group if another voter can. `NodeRuntime.avoid` updates this set in place."""
    apply_thread: str = APPLY_THREAD
    """The thread that runs the state machine. Each replica has its own copy of this object."""

    def run(self, thread: str, work: Callable[[], T], done: Callable[[T], None]) -> None:
        """Run `work` on a worker thread, and pass its result to `done` inside an `event_scope`.

        `done` is not called if the node has stopped in the meantime.
        """

        def finished(result: T) -> None:
            with self.event_scope() as running:
                if running:
                    done(result)

        self.threads.run(thread, work, finished)
