"""Cuts the events of one rank's partitions into batches.

The coroutines run on the client's event loop, and call the source on other threads. The reader lists the partitions in
the background, so that a slow response delays no batch. It applies a new list only between batches, so that every batch
is a contiguous range of each partition. `FileReader` and `KafkaReader` add the identities of their sources.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from paramserver.errors import Gone
from paramserver.wire.offsets import Offsets, Partition, Progress, highest, in_order
from paramserver.worker.api.streams.checks import check_advance, check_partitions
from paramserver.worker.api.streams.patience import RETRY_S
from paramserver.worker.api.streams.source import Source
from paramserver.worker.api.streams.stored import RESET
from paramserver.worker.concurrency.user_threads import run_in_thread

log = logging.getLogger("paramserver")

POLL_S = 0.02
"""The pause after a read that found no event."""
LIST_S = 1.0
"""How often the reader looks for new partitions and expired events, and checks that the source is reachable."""
SKIP_EXPIRED = "to continue without them, pass skip_expired=True"


@dataclass(frozen=True, slots=True)
class Chunk:
    """The events of a batch, and the reader's progress after them."""

    events: list[Any]
    progress: Progress


def described(progress: Progress) -> str:
    """Name the partitions and offsets of a batch."""
    ranges = (f"partition {one!r} from {progress.starts[one]} to {progress.offsets[one]}" for one in progress.starts)
    return ", ".join(ranges) or "no events"


class BatchReader:
    kind = "custom"
    """The kind of source that the positions record."""

    def __init__(self, source: Source, owns: Callable[[Partition], bool], *, size: int, skip_expired: bool) -> None:
        self._source, self._owns, self._size, self._skip_expired = source, owns, size, skip_expired
        self._offsets: dict[Partition, int] = {}
        """The next offset to read in each of this rank's partitions."""
        self._ends: dict[Partition, int] = {}
        self._ranges: Mapping[Partition, range] = {}
        """The newest list of all partitions, including those of other ranks."""
        self._listing: asyncio.Task[None] | None = None
        self._listed_s = 0.0
        self._lock = threading.Lock()
        """Keeps `close` from running during a read, which continues on its thread after a cancellation."""
        self._closed = False
        self._carried = Progress()
        """The offsets of other ranks' partitions that this rank's position must keep."""
        self._applied = 0, Progress()

    async def start(self, stored: Progress, own: Progress | None = None) -> None:
        """Continue after `stored`, which covers all ranks. `own` is this rank's last position."""
        self._carry(own, lambda one, _: not self._owns(one))
        self._offsets = {one: offset for one, offset in stored.offsets.items() if self._owns(one)}
        self._ends = {one: end for one, end in stored.ends.items() if self._owns(one)}
        await self._list()
        for partition, offset in self._offsets.items():
            if partition in self._ranges and offset > (end := self._ranges[partition].stop):
                cause = f"{self._name(partition)} ends at offset {end}, but the model has already reached {offset}"
                raise Gone(cause, f"the partition was truncated or recreated; restore it, or {RESET}")

    async def skip_to_end(self, stored: Progress) -> None:
        """Pass the events of each partition that the model has not begun."""
        await self._list_all()
        self._offsets |= {
            one: kept.stop for one, kept in self._ranges.items() if self._owns(one) and one not in stored.offsets
        }

    def note_applied(self, step: int, progress: Progress) -> None:
        """Note that this rank's pushes before `step` are complete. Any thread may call this."""
        self._applied = step, progress

    def close(self) -> None:
        with self._lock:
            self._closed = True
            self._source.close()

    async def next(self, wait_s: float, *, follow: bool) -> Chunk:
        """Return the next batch when it is full or `wait_s` has passed. It may be empty."""
        clock = asyncio.get_running_loop().time
        deadline_s = clock() + wait_s
        self._list_in_background()
        await self._update()
        starts, events = dict(self._offsets), dict[Partition, list[Any]]()
        while (missing := self._size - sum(map(len, events.values()))) > 0:
            try:
                advanced = await self._read_into(events, self._offsets, missing, {})
            except Gone as error:
                if self._offsets == starts:  # Otherwise the events so far form a batch, and the next read fails again.
                    await self._recover(error)
                    starts = dict(self._offsets)
                break
            if clock() >= deadline_s or not (follow or self._lags(self._offsets, self._offsets)):
                break
            if not advanced:
                await asyncio.sleep(POLL_S)
        batch = _joined(events)
        offsets = highest([self._carried.offsets, self._offsets])
        progress = Progress(
            source=self._source.name,
            kind=self.kind,
            marks=self._carried.marks,
            offsets=offsets,
            ends=highest([self._ends, offsets]),
            starts={one: starts[one] for one in in_order(starts) if starts[one] != self._offsets[one]},
            events=len(batch),
        )
        return Chunk(batch, self._identified(progress))

    async def repeat(self, pending: Progress) -> Chunk:
        """Read an interrupted batch again. With `skip_expired`, the result is empty if that is no longer possible."""
        try:
            return Chunk([] if pending.events == 0 else await self._read_exactly(pending), pending)
        except Gone as error:
            cause = f"the interrupted batch ({described(pending)}) cannot be repeated: {error.cause}"
            if not self._skip_expired:
                raise Gone(cause, f"a part of the model may lack its events; {SKIP_EXPIRED}") from None
            log.warning("%s; a part of the model may lack its events", cause)
            return Chunk([], replace(pending, events=0))

    async def has_unread(self, offsets: Offsets | None = None) -> bool:
        """Return whether any partition has events after `offsets`. The default covers only this rank's partitions."""
        if await self._sees_unread(offsets):
            return True
        await self._list()
        while not (unread := await self._sees_unread(offsets)) and self._is_failing():
            await asyncio.sleep(RETRY_S)  # A partition that does not respond must not appear to be finished.
            await self._list()
        return unread

    # --- what a kind of source may override

    @property
    def _list_s(self) -> float:
        return LIST_S

    def _is_failing(self) -> bool:
        """Return whether the last list lacks news of a partition. The source raises an error after its timeout."""
        return False

    def _identified(self, progress: Progress) -> Progress:
        return progress

    async def _sees_unread(self, offsets: Offsets | None) -> bool:
        if offsets is not None:
            return self._lags(offsets, self._ranges)
        return self._lags(self._offsets, filter(self._owns, self._ranges))

    async def _update(self) -> None:
        """Apply the newest list between two batches."""
        self._apply_list()

    # --- offsets

    def _carry(self, own: Progress | None, is_needed: Callable[[Partition, int], bool]) -> None:
        if own is not None:
            offsets = {one: offset for one, offset in own.offsets.items() if is_needed(one, offset)}
            self._carried = Progress(offsets=offsets, marks={one: own.marks[one] for one in offsets.keys() & own.marks})

    def _lags(self, offsets: Offsets, partitions: Iterable[Partition]) -> bool:
        ranges = self._ranges
        return any(offsets.get(one, ranges[one].start) < ranges[one].stop for one in partitions if one in ranges)

    # --- reading

    async def _read_exactly(self, pending: Progress) -> list[Any]:
        offsets, events = dict(pending.starts), dict[Partition, list[Any]]()
        stops = {one: pending.offsets[one] for one in offsets}
        while unfinished := {one: offset for one, offset in offsets.items() if offset < stops[one]}:
            self._list_in_background()
            for partition, offset in unfinished.items():
                if partition not in self._ranges and self._is_failing():
                    continue
                kept = self._ranges.get(partition, range(0))
                if offset < kept.start or stops[partition] > kept.stop:
                    raise Gone(f"{self._name(partition)} has only the offsets from {kept.start} to {kept.stop}")
            if not await self._read_into(events, unfinished, self._size, stops):
                await asyncio.sleep(POLL_S)
            offsets |= unfinished
        batch = _joined(events)
        # Release 0.12.0 also counted blank lines and tombstones.
        lacks_only_those = not pending.kind and self.kind != BatchReader.kind and len(batch) < (pending.events or 0)
        if offsets != stops or not (lacks_only_those or pending.events in (None, len(batch))):
            raise Gone(f"source {self._source.name!r} now has other events there, so it was compacted or rewritten")
        return batch

    async def _read_into(
        self, events: dict[Partition, list[Any]], offsets: dict[Partition, int], count: int, stops: Offsets
    ) -> bool:
        """Append to `events`, advance `offsets`, and return whether any offset advanced."""
        starts = {one: offset for one, offset in offsets.items() if one in self._ranges}

        def read() -> Mapping[Partition, tuple[Sequence[Any], int]]:
            with self._lock:
                return {} if self._closed else self._source.read(starts, count, stops)

        found = await run_in_thread(read) if starts else {}
        for partition, (values, offset) in found.items():
            check_advance(self._name(partition), starts.get(partition), offset, len(values))
            events.setdefault(partition, []).extend(values)
            offsets[partition] = int(offset)
        return any(offsets[one] != starts[one] for one in found)

    async def _recover(self, error: Gone) -> None:
        """Raise the error of a read, unless skipping expired events resolves it."""
        before = dict(self._offsets)
        await self._list()
        await self._update()
        if all(self._offsets.get(one, offset) == offset for one, offset in before.items()):
            raise error

    # --- the list of partitions

    async def _list(self) -> None:
        began_s = asyncio.get_running_loop().time()
        ranges = await run_in_thread(self._source.partitions)
        check_partitions(self._source.name, ranges)
        if began_s >= self._listed_s:  # A slow response in the background must not replace a newer one.
            self._ranges, self._listed_s = ranges, began_s

    async def _list_all(self) -> None:
        await self._list()
        while self._is_failing():
            await asyncio.sleep(RETRY_S)
            await self._list()

    def _list_in_background(self) -> None:
        """Raise the error of the last listing, or start the next one if it is due."""
        if self._listing is not None and self._listing.done():
            finished, self._listing = self._listing, None
            finished.result()
        if self._listing is None and asyncio.get_running_loop().time() >= self._listed_s + self._list_s:
            self._listing = asyncio.create_task(self._list())
            # The loop may end before it sees the error, and asyncio would then print it.
            self._listing.add_done_callback(lambda done: done.cancelled() or done.exception())

    def _apply_list(self) -> None:
        for partition in in_order(filter(self._owns, self._ranges)):
            kept = self._ranges[partition]
            if partition not in self._offsets:
                self._offsets[partition] = kept.start
                if kept.start:
                    log.warning(
                        "%s starts at offset %d; earlier events have expired", self._name(partition), kept.start
                    )
            self._expire(partition, kept.start)
            self._ends[partition] = kept.stop
        for partition in () if self._is_failing() else self._offsets.keys() - self._ranges.keys():
            self._expire(partition, self._ends.get(partition, 0))

    def _expire(self, partition: Partition, first: int) -> None:
        """Report the unread events of a partition that now starts at `first`."""
        if (offset := self._offsets[partition]) < first:
            cause = f"the events of {self._name(partition)} from offset {offset} to {first} expired or were deleted"
            if not self._skip_expired:
                raise Gone(f"{cause} before they were read", SKIP_EXPIRED)
            log.warning("%s, and are skipped", cause)
            self._offsets[partition] = first

    def _name(self, partition: Partition) -> str:
        return f"partition {partition!r} of {self._source.name!r}"


def _joined(events: Mapping[Partition, list[Any]]) -> list[Any]:
    """Order the events by partition, so that a repeated batch has the same order."""
    return [event for partition in in_order(events) for event in events[partition]]
