"""Define the interfaces that the runtime depends on, and the outcomes of requests.

Each group supplies a `StateMachine` and a `GroupListener`. The node supplies a `Clock`, a `LogWriter` and
`WorkerThreads`. These interfaces let the same runtime run on real threads, or in the simulator on a virtual clock.

All callbacks run on the event loop thread, or on the only thread of the simulator. The exception is `StateMachine`,
whose methods run one at a time, in order, on the apply thread. If it is an `Estimator`, quick entries are applied on
the event loop while that thread is idle.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol, TypeAlias, TypeVar, runtime_checkable

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Configuration, Entry, GroupId, Payload, ReplicaId
from paramserver.consensus.storage.interface import GroupAppend
from paramserver.consensus.storage.space import LogSpace

T = TypeVar("T")


class StateMachine(Protocol):
    """The replicated state of one group. It must be deterministic, depending only on the applied entries."""

    def apply(self, entry: Entry) -> Any:
        """Apply a committed entry of kind NORMAL, and return its result.

        The result is passed to `GroupListener.applied`, and to the proposer if it is waiting on this replica. An
        invalid command must return a rejection instead of raising an exception.
        """

    def snapshot(self) -> Iterator[Payload]:
        """Return the complete current state, including everything that `apply` reads, as an iterator of chunks.

        This must return immediately. Another thread reads the chunks later while `apply` continues, but they must
        reflect the state at the time of this call. A chunk stays valid until the next one is requested. Only one
        iterator is active at a time.
        """

    def restore(self, chunks: Iterator[memoryview]) -> None:
        """Replace the complete state. This is never called while a snapshot is being written."""

    def size_bytes(self) -> int:
        """Return the size of the state. A snapshot is taken when the log reaches a multiple of this size."""


@runtime_checkable
class Lender(Protocol):
    """An optional interface for a state machine that takes copy-on-write snapshots.

    Such a snapshot retains memory that `apply` would otherwise overwrite or free. A state machine with a small state
    can simply copy it instead.
    """

    def lent_bytes(self, entry: Entry | None = None) -> int:
        """Return the number of bytes retained only for the snapshot in progress, or 0 if there is none.

        If `entry` is given, return the number that would be retained after applying it.
        """

    def end_snapshot(self) -> None:
        """Release the snapshot in progress, which has been completely read or abandoned."""


@runtime_checkable
class Estimator(Protocol):
    """An optional interface for a state machine whose quick entries may be applied on the event loop."""

    def apply_bytes(self, entry: Entry) -> int | None:
        """Estimate how many bytes `apply` will process for a NORMAL entry. Return None if it may take long or block.

        The earlier entries of the same batch may not have been applied yet.
        """


@dataclass(frozen=True, slots=True)
class Applied:
    """The position of an applied NORMAL entry, and the result that `StateMachine.apply` returned."""

    term: int
    index: int
    result: Any


class GroupListener(Protocol):
    """The callbacks of the server code that uses a group. They all run on the event loop thread."""

    def leading(self, term: int) -> None:
        """Called when this replica is the leader and has applied the no-op entry that starts its term.

        The listener may now handle writes and reads.
        """

    def deposed(self, term: int) -> None:
        """Called when this replica loses leadership, even if `leading` was never called for that term."""

    def leader_changed(self, leader: ReplicaId, term: int) -> None:
        """Called when the known leader or term changes. `leader` is 0 if it is unknown."""

    def applied(self, batch: Sequence[Applied]) -> None: ...

    def restored(self, index: int) -> None:
        """Called after a snapshot has replaced the state machine's state."""

    def handing_over(self, to: ReplicaId) -> None:
        """Called when this leader starts to transfer leadership to replica `to`.

        The listener must stop accepting new work, and should propose the commands that are ready to be proposed. If the
        transfer succeeds, `deposed` follows. If the transfer is abandoned, this method is called again with `to` set to
        0, and the replica remains the leader.
        """

    def drained(self) -> bool:
        """Return whether all accepted work has been proposed.

        A planned transfer waits for this, for at most `RuntimeOptions.drain_ms`.
        """

    def note(self) -> bytes:
        """Return a note of up to 4 KiB, which is attached to the next response to the leader. Empty means no note."""

    def noted(self, replica: ReplicaId, note: bytes) -> None:
        """Called with a follower's `note`, or with data that another replica sent with `GroupHandle.report`."""


@dataclass(frozen=True, slots=True)
class Committed:
    """The proposal was committed with that term and index, and has been applied on this replica."""

    term: int
    index: int
    result: Any


@dataclass(frozen=True, slots=True)
class Refused:
    """The request was rejected and had no effect.

    Attributes:
        leader: The replica to try instead, or 0 if it is unknown.
        busy: The same replica may accept the request later.
        reason: A one-line explanation for people.
        full: This node's disk is full, so it accepts no commands until space is freed.
    """

    leader: ReplicaId
    term: int
    busy: bool = False
    reason: str = ""
    full: bool = False


@dataclass(frozen=True, slots=True)
class Unknown:
    """Leadership was lost before the outcome was known.

    The proposal may or may not be applied later (bug: retry_applies_twice).
    """

    term: int
    index: int


Outcome: TypeAlias = Committed | Refused | Unknown
"""The outcome of a command or membership change. Each gets exactly one (bug: reads_dropped_in_silence)."""


@dataclass(frozen=True, slots=True)
class ReadIndex:
    """The local state may serve the read, because all entries up to `index` have been applied.

    The state is at most `age_ms` older than the read request.
    """

    index: int
    age_ms: int


ReadOutcome: TypeAlias = ReadIndex | Refused
"""The outcome of a read. Each read gets exactly one."""


@dataclass(frozen=True, slots=True)
class Transferred:
    """The transfer succeeded, and `leader` is the leader of `term`."""

    leader: ReplicaId
    term: int


TransferOutcome: TypeAlias = Transferred | Refused
"""The outcome of a leadership transfer. Each request gets exactly one.

`Refused` means that the transfer was abandoned, or that another replica won the election.
"""


@dataclass(frozen=True, slots=True)
class ReplicaCreated:
    """The replica has been durably created and started. Its handle is `NodeRuntime.groups[group]`."""

    group: GroupId
    replica: ReplicaId


@dataclass(frozen=True, slots=True)
class ReplicaDeleted:
    """The replica's deletion is durable, its log has been released, and its files have been removed."""

    group: GroupId
    replica: ReplicaId


CreateOutcome: TypeAlias = ReplicaCreated | Refused
DeleteOutcome: TypeAlias = ReplicaDeleted | Refused
OnConfiguration: TypeAlias = Callable[[Configuration, bool], None]
"""A callback that receives the configuration in effect on this replica, and whether it is committed.

It is called when the replica starts, when the configuration changes, and when the configuration is committed. An
uncommitted configuration may be rolled back to the previous one.
"""


class Clock(Protocol):
    def now_ms(self) -> int:
        """Return the monotonic time in milliseconds."""


class LogWriter(Protocol):
    """The writer of the node's log. One sync can serve many groups. Each group's appends keep their order."""

    def submit(self, append: GroupAppend, done: Callable[[], None]) -> None:
        """Queue an append. `done` is called on the event loop thread when the append is durable.

        If the write or sync fails, the process exits without calling `done`.
        """

    def release(self, group: GroupId, below_index: int) -> None: ...

    def load(self, group: GroupId, entries: Sequence[Entry]) -> tuple[Entry, ...] | None:
        """See `LogStore.load`. This blocks on the disk, so call it from any thread except the event loop thread."""

    @property
    def space(self) -> LogSpace: ...

    def full(self) -> bool:
        """Return whether the disk has no space for new commands, in which case callers should not submit any.

        Commands that were already submitted wait for space. Terms, votes, no-ops and configurations are still written
        to reserved space, so that the groups keep working.
        """

    def exhausted(self) -> bool:
        """Return whether the disk is so full that even commands replicated from a leader should be dropped for now."""


APPLY_THREAD = "apply"
"""The name of the worker thread that runs the state machines."""
PRIORITY_APPLY_THREAD = "priority-apply"
"""The name of the thread that runs those of `RuntimeOptions.priority_groups` instead."""


class WorkerThreads(Protocol):
    """Named threads for slow work.

    Each thread runs its jobs one at a time, in order. `done` receives the job's result on the event loop thread.
    """

    def run(self, thread: str, work: Callable[[], T], done: Callable[[T], None]) -> None: ...

    def idle(self, thread: str) -> bool:
        """Return whether the event loop has received the results of all of the thread's jobs."""
