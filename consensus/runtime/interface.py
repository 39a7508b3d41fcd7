"""The interfaces that the runtime needs: state machine and listener of a group; clock, worker threads and log writer of
a node.

With them the same runtime works on threads and an event loop, and in the simulator on a virtual clock. Invariants:
every callback comes on the host's thread (the event loop; the simulator's only thread), except the methods of
`StateMachine`, which run on one worker thread, one at a time, in order. Must not know: tensors, gRPC, files.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol, TypeAlias, TypeVar, runtime_checkable

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Configuration, Entry, GroupId, Payload, ReplicaId
from paramserver.consensus.storage.interface import GroupAppend

T = TypeVar("T")


class StateMachine(Protocol):
    """The replicated state of one group. It is deterministic: the applied entries alone determine it."""

    def apply(self, entry: Entry) -> Any:
        """Apply a committed NORMAL entry; the returned value goes to the proposer (if it waits here) and to
        `GroupListener.applied`. Never raises for bad commands: a refusal is a result."""

    def snapshot(self) -> Iterator[Payload]:
        """The whole current state, with everything that `apply` ever reads, as a stream of chunks. Returns at once. The
        chunks are read later, on another thread, while `apply` goes on, but must show the state at the time of this
        call. A chunk is valid until the next one is requested. There is one stream at a time."""

    def restore(self, chunks: Iterator[memoryview]) -> None:
        """Replace the whole state. No snapshot is being written then."""

    def size_bytes(self) -> int:
        """Size of the state; log is released at a multiple of it."""


@runtime_checkable
class Lender(Protocol):
    """A state machine whose snapshots keep memory that `apply` would otherwise overwrite or free. Optional: a state
    machine with a small state copies it at once instead."""

    def lent_bytes(self, entry: Entry | None = None) -> int:
        """Bytes kept in memory only for the snapshot being written; with `entry`: how many there would be after
        applying it. 0 when no snapshot is being written."""

    def end_snapshot(self) -> None:
        """The stream that `snapshot` returned was read to its end, or given up."""


@dataclass(frozen=True, slots=True)
class Applied:
    """One applied NORMAL entry and what `StateMachine.apply` returned."""

    term: int
    index: int
    result: Any


class GroupListener(Protocol):
    """What the owner of a group is told. All methods are called on the host's thread."""

    def leading(self, term: int) -> None:
        """This replica leads, and has applied its no-op of that term: it may accept or refuse work, and serve reads."""

    def deposed(self, term: int) -> None:
        """This replica does not lead any more. Comes also if `leading` was never called for that term."""

    def leader_changed(self, leader: ReplicaId, term: int) -> None:
        """`leader` 0: unknown."""

    def applied(self, batch: Sequence[Applied]) -> None: ...

    def restored(self, index: int) -> None:
        """The state machine was replaced by a snapshot."""

    def handing_over(self, to: ReplicaId) -> None:
        """This leader hands over to replica `to`: take no new work, but propose what is complete. `to` 0: the transfer
        was given up, and this replica goes on leading. After a successful transfer `deposed` comes."""

    def drained(self) -> bool:
        """While handing over: whether all work that was taken has been proposed. A planned transfer waits for that, for
        at most `RuntimeOptions.drain_ms`."""

    def note(self) -> bytes:
        """Annotation for the next answer to the leader, at most 4 KiB; empty for none."""

    def noted(self, replica: ReplicaId, note: bytes) -> None:
        """A follower's annotation arrived (at the leader)."""


@dataclass(frozen=True, slots=True)
class Committed:
    """The proposal was applied here at (term, index)."""

    term: int
    index: int
    result: Any


@dataclass(frozen=True, slots=True)
class Refused:
    """It was not done, and has no effect. `leader`: the replica to ask instead (0: unknown); `busy`: ask this one again
    later; `full`: the disk here takes no commands until there is space; `reason`: one line for people."""

    leader: ReplicaId
    term: int
    busy: bool = False
    reason: str = ""
    full: bool = False


@dataclass(frozen=True, slots=True)
class Unknown:
    """Leadership was lost before the outcome was known: it may or may not be applied later (bug:
    retry_applies_twice)."""

    term: int
    index: int


Outcome: TypeAlias = Committed | Refused | Unknown
"""Every proposal, of commands and of membership, gets exactly one (bug: reads_dropped_in_silence)."""


@dataclass(frozen=True, slots=True)
class ReadIndex:
    """The state here may serve the read: the entries up to `index` are applied. It is at most `age_ms` older than the
    request for the read."""

    index: int
    age_ms: int


ReadOutcome: TypeAlias = ReadIndex | Refused
"""Every read gets exactly one."""


@dataclass(frozen=True, slots=True)
class Transferred:
    """`leader` leads now, in `term`."""

    leader: ReplicaId
    term: int


TransferOutcome: TypeAlias = Transferred | Refused
"""Every transfer gets exactly one. `Refused` here means that it was given up, or that another replica leads."""


@dataclass(frozen=True, slots=True)
class ReplicaCreated:
    """Its creation is durable, and it runs. Its handle: `NodeRuntime.groups[group]`."""

    group: GroupId
    replica: ReplicaId


@dataclass(frozen=True, slots=True)
class ReplicaDeleted:
    """Its tombstone is durable, its log is released, its files are removed."""

    group: GroupId
    replica: ReplicaId


CreateOutcome: TypeAlias = ReplicaCreated | Refused
DeleteOutcome: TypeAlias = ReplicaDeleted | Refused
OnConfiguration: TypeAlias = Callable[[Configuration, bool], None]
"""Called with the configuration in force here, and whether it is committed: when the replica begins to run, whenever
the configuration changes, and when it is committed. One that is not committed may be rolled back to the one before."""


class Clock(Protocol):
    def now_ms(self) -> int:
        """Monotonic milliseconds."""


class LogWriter(Protocol):
    """Writes and syncs appends of all groups of the node, those of each group in the order submitted, many groups to
    one sync."""

    def submit(self, append: GroupAppend, done: Callable[[], None]) -> None:
        """`done` is called on the host's thread once durable. A failed write or sync never calls it: the process
        ends."""

    def release(self, group: GroupId, below_index: int) -> None: ...

    def load(self, group: GroupId, entries: Sequence[Entry]) -> tuple[Entry, ...] | None:
        """See `LogStore.load`. May be called from any thread, but not from the host's, because it reads the disk."""

    def full(self) -> bool:
        """There is no space for commands now: those already submitted wait for some, and new ones should not be
        submitted. Small appends that keep the groups alive (hard state, no-ops, configurations) still go into a
        reserve."""

    def exhausted(self) -> bool:
        """The disk is full, and hardly any space is left even for commands that other replicas hold already: they
        should come later, too."""


APPLY_THREAD = "apply"
"""The worker thread on which state machines run."""


class WorkerThreads(Protocol):
    """Run heavy work, on threads known by their names. The jobs of a thread run one at a time, in order; `done` is
    called on the host's thread."""

    def run(self, thread: str, work: Callable[[], T], done: Callable[[T], None]) -> None: ...
