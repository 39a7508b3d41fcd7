"""Apply committed entries to a group's state machine, and capture and restore its snapshots.

A *capture* is a view of the state at one index. It is written to a snapshot file while later entries are applied.

`MachineHost` keeps the state machine together with its applied index. Its methods run one at a time, so the
index always matches the state (bug: applied_index_apart). They run on the apply thread, except that the event loop may
call `estimate` and `apply` while that thread is idle.

Invariants:

* Each entry is applied once, in order, and only if its payload matches its CRC (W1 verifiable-records).
* While a snapshot is being written, the capture retains old data that later entries overwrite. An entry waits if
  applying it would make the retained data exceed a memory budget.
* A snapshot contains the last applied configuration, so it never holds an uncommitted one (bug:
  snapshot_keeps_stale_configuration).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import takewhile
from typing import TypeAlias

from paramserver.consensus.core.checksum import changed
from paramserver.consensus.core.configuration import decode_configuration
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Configuration, Entry, EntryKind, GroupId, Payload, SnapshotMeta
from paramserver.consensus.core.replica.log import size_of
from paramserver.consensus.runtime.interface import Applied, Estimator, Lender, StateMachine
from paramserver.consensus.storage.errors import SnapshotDamaged, UnknownFormat
from paramserver.consensus.storage.interface import SnapshotStore

LOAD_BYTES = 1 << 20
"""Payloads that are only on disk are read in pieces of about this size, just before they are applied."""
Load: TypeAlias = Callable[[Sequence[Entry]], "tuple[Entry, ...] | None"]
"""See `LogStore.load`."""
ENTRY_OVERHEAD_BYTES = 64
"""The space that an entry occupies in the log in addition to its payload."""
ENTRY_WORK_BYTES = 64 << 10
"""The fixed cost of applying an entry, as the number of bytes that could be processed in the same time."""


def log_bytes_of(entries: Sequence[Entry]) -> int:
    """Return the number of bytes that the entries occupy in the log."""
    return sum(map(size_of, entries)) + len(entries) * ENTRY_OVERHEAD_BYTES


@dataclass(frozen=True, slots=True)
class AppliedBatch:
    """The result of applying the entries up to `index`. `results` covers only entries of kind NORMAL."""

    index: int
    results: tuple[Applied, ...]
    sizes: tuple[tuple[int, int], ...]
    """The index and log size in bytes of each applied entry."""
    state_bytes: int
    waits: bool = False
    """Whether applying has paused because the next entry would exceed the memory budget of the snapshot in progress."""
    unfinished: bool = False
    """Whether postponed entries remain that another batch could apply at once."""


@dataclass(frozen=True, slots=True)
class Capture:
    """The state as of `meta.index`, as a stream of chunks. `meta.size_bytes` is not known yet."""

    meta: SnapshotMeta
    chunks: Iterator[Payload]


@dataclass(frozen=True, slots=True)
class Unreadable:
    """The reason why a snapshot cannot be restored.

    `damaged` is true if the file fails a checksum. If `damaged` is false, the file is intact but cannot be parsed,
    because of a version difference or a bug. A new copy from the leader would not help with such a file.
    """

    problem: str
    damaged: bool


class MachineHost:
    """A state machine with its applied index and waiting entries.

    `count_loaded` receives the size of each piece of a snapshot or of the log that is read from disk.
    """

    def __init__(
        self,
        *,
        group: GroupId,
        machine: StateMachine,
        configuration: Configuration,
        node: int,
        incarnation: int,
        load: Load,
        count_loaded: Callable[[int], None] = lambda _: None,
        budget_bytes: int = 64 << 20,
        batch_bytes: int = 8 << 20,
    ) -> None:
        self._group = group
        self._machine = machine
        self._lender = machine if isinstance(machine, Lender) else None
        self._estimator = machine if isinstance(machine, Estimator) else None
        self._configuration = configuration
        self._suffix = f"n{node}-i{incarnation}"
        self._load = load
        self._count_loaded = count_loaded
        self._budget_bytes = budget_bytes
        self._batch_bytes = batch_bytes
        self._index = 0
        self._term = 0
        self._waiting: deque[Entry] = deque()
        self._held = False
        """Whether applying is suspended until a snapshot replaces the state."""
        self._captured = 0
        """The number of the capture that is being written, or 0 if there is none."""

    def position(self) -> tuple[int, int]:
        """Return the index and term of the last applied entry."""
        return self._index, self._term

    def estimate(self, entries: Sequence[Entry], *, bytes_max: int) -> int | None:
        """Return the work of `apply(entries)` in bytes, or None if it may exceed `bytes_max` or wait for a disk."""
        if self._estimator is None or self._waiting:
            return None
        total = 0
        for entry in entries:
            if entry.stored_bytes:
                return None
            size = self._estimator.apply_bytes(entry) if entry.kind is EntryKind.NORMAL else 0
            if size is None or (total := total + size + ENTRY_WORK_BYTES) > bytes_max:
                return None
        return total

    def apply(self, entries: Sequence[Entry]) -> AppliedBatch:
        """Queue `entries`, which may be empty, and apply queued entries.

        A result keeps its version of the weights in memory until the batch is over. A batch therefore takes at most
        `batch_bytes` more than it was given, however many entries were postponed.
        """
        waiting = self._waiting
        waiting.extend(entries)
        results: list[Applied] = []
        sizes: list[tuple[int, int]] = []
        left_bytes = self._batch_bytes + log_bytes_of(entries)
        while left_bytes > 0 and waiting and not self._held:
            if waiting[0].stored_bytes and not self._read_back():
                break
            if self._captured and not self._has_room(waiting[0]):
                break
            entry = waiting.popleft()
            self._apply(entry, results)
            size = size_of(entry) + ENTRY_OVERHEAD_BYTES
            sizes.append((entry.index, size))
            left_bytes -= size
        remaining = bool(waiting) and not self._held
        return AppliedBatch(
            index=self._index,
            results=tuple(results),
            sizes=tuple(sizes),
            state_bytes=self._machine.size_bytes(),
            waits=remaining and left_bytes > 0,
            unfinished=remaining and left_bytes <= 0,
        )

    def _read_back(self) -> bool:
        """Load the payloads of the next entries, which are only on disk.

        Returns False if the log no longer has those entries. In that case, a snapshot that covers them is about to be
        restored, and applying is suspended until then.
        """
        waiting = self._waiting
        part: list[Entry] = []
        size = 0
        for entry in takewhile(lambda entry: entry.stored_bytes, waiting):
            size += entry.stored_bytes
            if part and size > LOAD_BYTES:
                break
            part.append(entry)
        loaded = self._load(part)
        if loaded is None:
            self._held = True
            return False
        self._count_loaded(sum(entry.stored_bytes for entry in part))
        for _ in part:
            waiting.popleft()
        waiting.extendleft(reversed(loaded))
        return True

    def _has_room(self, entry: Entry) -> bool:
        """Return whether applying this entry keeps the snapshot in progress within its memory budget."""
        return self._lender is None or self._lender.lent_bytes(entry) <= self._budget_bytes

    def _apply(self, entry: Entry, results: list[Applied]) -> None:
        if entry.index != self._index + 1:
            raise InvariantViolated(f"group {self._group}: entry {entry.index} can't follow {self._index}")
        if changed(entry.payload, entry.crc):
            raise InvariantViolated(f"group {self._group}: payload of committed entry {entry.index} is damaged")
        if entry.kind is EntryKind.NORMAL:
            results.append(Applied(entry.term, entry.index, self._machine.apply(entry)))
        elif entry.kind is EntryKind.CONFIGURATION:
            self._configure(entry)
        self._index, self._term = entry.index, entry.term

    def _configure(self, entry: Entry) -> None:
        try:
            self._configuration = decode_configuration(entry.payload)
        except ValueError as error:
            raise InvariantViolated(
                f"group {self._group}: committed entry {entry.index} is not a valid configuration: {error}"
            ) from error

    # --- handling an incorrect state --------------------------------------------------------------------------------

    def hold(self) -> int:
        """Suspend applying until `restore` is called, and return the last applied index. New entries are queued."""
        self._held = True
        return self._index

    def begin_at(self, meta: SnapshotMeta) -> None:
        """Start at the position of a snapshot without loading it, because its state is known to be incorrect.

        Applying is suspended until another snapshot is restored.
        """
        self._index, self._term = meta.index, meta.term
        self._configuration = meta.configuration
        self._held = True

    # --- snapshots --------------------------------------------------------------------------------------------------

    def capture(self, number: int) -> Capture | None:
        """Capture the current state for a snapshot, and abandon any earlier capture. This returns immediately.

        `number` must increase with each call. Returns None if nothing has been applied yet, or if applying is
        suspended.
        """
        self.release(self._captured)
        index, term = self.position()
        if not index or self._held:
            return None
        # Every capture gets a unique name, even at the same index, so that a receiver never mixes chunks of two
        # captures.
        name = f"s{index}-t{term}-{self._suffix}-{number}"
        meta = SnapshotMeta(index=index, term=term, configuration=self._configuration, snapshot_id=name)
        chunks = self._machine.snapshot()
        self._captured = number
        return Capture(meta, chunks)

    def release(self, number: int) -> None:
        """Release the capture with that number, after it has been written or abandoned."""
        if number != self._captured:
            return
        self._captured = 0
        if self._lender is not None:
            self._lender.end_snapshot()

    def restore(self, store: SnapshotStore, meta: SnapshotMeta) -> Unreadable | None:
        """Atomically replace the state with a snapshot. Return None on success, or else the problem with the snapshot.

        Queued entries that the snapshot covers are dropped.
        """
        self.release(self._captured)
        try:
            self._machine.restore(self._read(store, meta))
        except (SnapshotDamaged, UnknownFormat) as error:
            return Unreadable(str(error), damaged=self._damaged(store, meta))
        self._index, self._term = meta.index, meta.term
        self._configuration = meta.configuration
        self._held = False
        while self._waiting and self._waiting[0].index <= meta.index:
            self._waiting.popleft()
        return None

    def _read(self, store: SnapshotStore, meta: SnapshotMeta) -> Iterator[memoryview]:
        for chunk in store.read(self._group, meta.snapshot_id):
            self._count_loaded(len(chunk))
            yield chunk

    def _damaged(self, store: SnapshotStore, meta: SnapshotMeta) -> bool:
        try:
            for _ in self._read(store, meta):
                pass
        except SnapshotDamaged:
            return True
        except UnknownFormat:
            return False
        return False


class Backlog:
    """The size of the committed entries that are waiting to be applied. Use it only on the event loop thread."""

    __slots__ = ("_batches", "bytes")

    def __init__(self) -> None:
        self._batches: deque[tuple[int, int]] = deque()
        """The last index and the size in bytes of each batch."""
        self.bytes = 0
        """The total size of these entries in the log."""

    def add(self, entries: Sequence[Entry]) -> None:
        size = log_bytes_of(entries)
        self._batches.append((entries[-1].index, size))
        self.bytes += size

    def reached(self, index: int) -> None:
        """Remove the batches up to `index`, which the state now includes."""
        while self._batches and self._batches[0][0] <= index:
            self.bytes -= self._batches.popleft()[1]
