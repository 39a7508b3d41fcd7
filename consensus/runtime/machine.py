"""A group's state machine and the index up to which it has applied: the two never part (bug: applied_index_apart).

Owns both, and the entries that wait to be applied. Invariants: every method of `MachineHost` runs on the apply thread,
so `position` always belongs to the current state; each entry is applied once, in order, and only if the CRC of its
payload is right (W1 verifiable-records); while a snapshot is being written, no entry is applied that would make it use
more memory than its budget; a snapshot contains the configuration that was applied last, which is committed (bug:
snapshot_keeps_stale_configuration). Must not know: the core, peers.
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
from paramserver.consensus.runtime.interface import Applied, Lender, StateMachine
from paramserver.consensus.storage.errors import SnapshotDamaged, UnknownFormat
from paramserver.consensus.storage.interface import SnapshotStore

LOAD_BYTES = 1 << 20
"""Payloads that are only in the log on disk are read back in pieces of about this size, when their entries are next."""
Load: TypeAlias = Callable[[Sequence[Entry]], "tuple[Entry, ...] | None"]
"""See `LogStore.load`."""
ENTRY_OVERHEAD_BYTES = 64
"""Bytes that an entry takes in the log beside its payload."""


def log_bytes_of(entry: Entry) -> int:
    """Bytes that the entry takes in the log."""
    return size_of(entry) + ENTRY_OVERHEAD_BYTES


@dataclass(frozen=True, slots=True)
class AppliedBatch:
    """Entries up to `index` were applied; `results` holds those of kind NORMAL. Sizes in bytes."""

    index: int
    results: tuple[Applied, ...]
    sizes: tuple[tuple[int, int], ...]
    """(index, bytes in the log) of each entry."""
    state_bytes: int
    waits: bool = False
    """More entries wait until the snapshot being written has made progress, or has ended."""


@dataclass(frozen=True, slots=True)
class Capture:
    """The state as it was at `meta.index`, as a stream. Its `size_bytes` is not known yet."""

    meta: SnapshotMeta
    chunks: Iterator[Payload]


@dataclass(frozen=True, slots=True)
class Unreadable:
    """A snapshot that can't be restored. `damaged`: a checksum of its file is wrong. Otherwise the state machine can't
    read the format, because of another version or a bug, and a new copy from the leader would not help."""

    problem: str
    damaged: bool


class MachineHost:
    """Used on the apply thread only."""

    def __init__(
        self,
        *,
        group: GroupId,
        machine: StateMachine,
        configuration: Configuration,
        node: int,
        incarnation: int,
        load: Load,
        budget_bytes: int = 64 << 20,
    ) -> None:
        self._group = group
        self._machine = machine
        self._lender = machine if isinstance(machine, Lender) else None
        self._configuration = configuration
        self._suffix = f"n{node}-i{incarnation}"
        self._load = load
        self._budget_bytes = budget_bytes
        self._index = 0
        self._term = 0
        self._waiting: deque[Entry] = deque()
        self._held = False
        """Nothing is applied until a snapshot replaces the state."""
        self._captured = 0
        """Number of the capture that is being written; 0: none."""

    def position(self) -> tuple[int, int]:
        """(index, term) of the last entry that was applied to the current state."""
        return self._index, self._term

    def apply(self, entries: Sequence[Entry]) -> AppliedBatch:
        """Apply the entries that wait, then these. Without new ones: go on with those that wait."""
        waiting = self._waiting
        waiting.extend(entries)
        results: list[Applied] = []
        sizes: list[tuple[int, int]] = []
        while waiting and not self._held and self._read_back() and self._has_room(waiting[0]):
            entry = waiting.popleft()
            self._apply(entry, results)
            sizes.append((entry.index, log_bytes_of(entry)))
        return AppliedBatch(
            index=self._index,
            results=tuple(results),
            sizes=tuple(sizes),
            state_bytes=self._machine.size_bytes(),
            waits=bool(waiting) and not self._held,
        )

    def _read_back(self) -> bool:
        """Read the payloads of the next entries back from the log if they are not in memory. False if the log does not
        have them any more. Then a snapshot that covers them is about to be loaded, and nothing is applied until
        that."""
        waiting = self._waiting
        if not waiting[0].stored_bytes:
            return True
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
        for _ in part:
            waiting.popleft()
        waiting.extendleft(reversed(loaded))
        return True

    def _has_room(self, entry: Entry) -> bool:
        """Whether the snapshot being written stays within its budget when this entry is applied."""
        if not self._captured or self._lender is None:
            return True
        return self._lender.lent_bytes(entry) <= self._budget_bytes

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
                f"group {self._group}: committed entry {entry.index} is no configuration: {error}"
            ) from error

    # --- a state that is not to be trusted --------------------------------------------------------------------------

    def hold(self) -> int:
        """Apply nothing more until `restore`; entries that come wait. Returns the index of the last one applied."""
        self._held = True
        return self._index

    def begin_at(self, meta: SnapshotMeta) -> None:
        """The state in the snapshot that the log begins with is not to be trusted: wait for another one, without a
        state."""
        self._index, self._term = meta.index, meta.term
        self._configuration = meta.configuration
        self._held = True

    # --- snapshots --------------------------------------------------------------------------------------------------

    def capture(self, number: int) -> Capture | None:
        """Take the current state, which costs no time. `number` rises with each call; an earlier capture is given up.
        None while nothing was applied yet, because there is no log that the snapshot could replace, and while the state
        is not to be trusted."""
        self.release(self._captured)
        index, term = self.position()
        if not index or self._held:
            return None
        # Two states never have the same name, even at the same index: a receiver must not put halves of both together.
        name = f"s{index}-t{term}-{self._suffix}-{number}"
        meta = SnapshotMeta(index=index, term=term, configuration=self._configuration, snapshot_id=name)
        chunks = self._machine.snapshot()
        self._captured = number
        return Capture(meta, chunks)

    def release(self, number: int) -> None:
        """The capture with that number was written or given up."""
        if number != self._captured:
            return
        self._captured = 0
        if self._lender is not None:
            self._lender.end_snapshot()

    def restore(self, store: SnapshotStore, meta: SnapshotMeta) -> Unreadable | None:
        """Replace the state by a snapshot's, whole or not at all. Returns what is wrong with the file, if anything.
        Entries that waited are dropped if the snapshot covers them."""
        self.release(self._captured)
        try:
            self._machine.restore(store.read(self._group, meta.snapshot_id))
        except (SnapshotDamaged, UnknownFormat) as error:
            return Unreadable(str(error), damaged=_damaged(store, self._group, meta))
        self._index, self._term = meta.index, meta.term
        self._configuration = meta.configuration
        self._held = False
        while self._waiting and self._waiting[0].index <= meta.index:
            self._waiting.popleft()
        return None


def _damaged(store: SnapshotStore, group: GroupId, meta: SnapshotMeta) -> bool:
    try:
        for _ in store.read(group, meta.snapshot_id):
            pass
    except SnapshotDamaged:
        return True
    except UnknownFormat:
        return False
    return False


class Backlog:
    """Committed entries that were handed to the apply thread and are not in the state yet. Lives on the host's
    thread."""

    __slots__ = ("_batches", "bytes")

    def __init__(self) -> None:
        self._batches: deque[tuple[int, int]] = deque()
        """(last index, bytes) of each batch."""
        self.bytes = 0
        """What they take in the log."""

    def add(self, entries: Sequence[Entry]) -> None:
        if entries:
            size = sum(map(log_bytes_of, entries))
            self._batches.append((entries[-1].index, size))
            self.bytes += size

    def reached(self, index: int) -> None:
        """The state holds everything up to `index`."""
        while self._batches and self._batches[0][0] <= index:
            self.bytes -= self._batches.popleft()[1]
