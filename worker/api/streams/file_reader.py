"""Reads the files of one rank, and keeps that rank's ledger (S28 partitions).

A name cannot decide which rank reads a file, because a rename would give the file to a second rank. The rank with the
fewest files claims a new one. That rank stores the claim in its ledger, then reads all ledgers, and withdraws if
another has it. Of two ranks that claim one file, at least one therefore sees the other before it has read anything.

Only the open files are in the position. A file is closed once the ledger has its offset, so a batch costs the same
however many files the directory has.

A file is identified by its contents. Inode numbers change with `copytruncate`, are reused after a deletion, and differ
among the machines that mount an object store. A watermark of names or modification times would silently pass a file
that arrives late. A hash of the name would spread four files evenly over four ranks in only 9% of the cases.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import logging
import os
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace

from paramserver.errors import Gone
from paramserver.wire.offsets import Offsets, Partition, Progress, in_order, owner
from paramserver.worker.api.streams import reader
from paramserver.worker.api.streams.directory import File, mark_at
from paramserver.worker.api.streams.files import FileSource, Tracking, no_line_at
from paramserver.worker.api.streams.reader import SKIP_EXPIRED, BatchReader
from paramserver.worker.api.streams.stored import Ledgers
from paramserver.worker.concurrency.user_threads import run_in_thread
from paramserver.worker.types.known_files import FILES, KnownFile, Ledger, claimants, files_by_rank, partition_of

log = logging.getLogger("paramserver")

OPEN_BYTES_MAX = 48 << 10
"""How much of a position the open files may take. Other files with unread lines wait in the order of their names."""
FINISHED_KEPT = 8
"""How many files stay open without unread lines, because they may grow. Up to twice as many wait to be closed."""
ENDED_KEPT = 1000
"""How many vanished files a rank remembers, in case they return."""
LIST_S_PER_FILE = 2e-4
"""A large directory is listed less often, so that listing takes a constant share of the time."""


class FileReader(BatchReader):
    kind = FILES

    def __init__(self, source: FileSource, ledgers: Ledgers, *, size: int, skip_expired: bool, follow: bool) -> None:
        self._files = Tracking(follow)
        super().__init__(source._tracked(self._files), self._has_claimed, size=size, skip_expired=skip_expired)
        self._ledgers = ledgers
        self._stored: Ledger | None = None
        self._claimed = Progress()
        """The offsets in all positions, as of the last read of the ledgers."""
        self._recorded: Offsets = {}
        """The offsets in the other ranks' ledgers."""
        self._loads = Counter[int]()
        """The number of each other rank's files that have not vanished."""
        self._inherited = self._has_old_workers = False
        self._waiting: list[Partition] = []
        """The files with unread lines that are not open, in the order in which they will be."""
        self._seen: Mapping[Partition, range] | None = None
        """The last list that was applied."""

    async def start(self, stored: Progress, own: Progress | None = None) -> None:
        self._stored, files, applied = await self._read_ledgers()
        for one, known in files.items():
            offset, known = known.after(applied).offset, known.after(stored)
            self._files.own[one] = known._replace(offset=offset)
            if known.offset > offset:  # An interrupted batch has the events in between.
                self._offsets[one], self._ends[one] = known.offset, known.end
            elif not known.offset and known.mark is not None:
                self._files.unconfirmed.add(one)
        self._carry(own, lambda one, offset: self._recorded.get(one, offset) < offset)
        await self._list()
        await run_in_thread(self._identify_by_name)
        for one in (own or Progress()).offsets:
            if one in files and one not in self._files.unconfirmed and len(self._offsets) < 2 * FINISHED_KEPT:
                self._open(one)

    async def skip_to_end(self, stored: Progress) -> None:
        await self._update()
        own = self._files.own
        for one in own.keys() & self._ranges.keys():
            if not self._offset_of(one):
                own[one] = own[one]._replace(offset=self._ranges[one].stop)
                self._offsets.pop(one, None)
        await self._store()
        self._note_list()

    async def has_unread(self, offsets: Offsets | None = None) -> bool:
        if offsets is not None:  # Another rank may have claimed and finished a file that the last survey found new.
            await (self._survey_again() if self._files.survey.new else self._read_ledgers())
        return await super().has_unread(offsets)

    # --- the hooks of `BatchReader`

    @property
    def _list_s(self) -> float:
        return max(reader.LIST_S, LIST_S_PER_FILE * len(self._files.survey.listing.files))

    def _is_failing(self) -> bool:
        return self._files.failing

    def _identified(self, progress: Progress) -> Progress:
        own = self._files.own
        # A mark in the ledger that is further than the offset needs no copy in the position.
        marks = {one: mark for one, offset in self._offsets.items() if (mark := own[one].mark) and mark[0] <= offset}
        return replace(progress, marks={**progress.marks, **marks})

    async def _sees_unread(self, offsets: Offsets | None) -> bool:
        await self._update()
        if offsets is None:
            return bool(self._waiting) or self._lags(self._offsets, self._offsets)
        known = self._files.others | self._files.own
        reached = {one: max(file.offset, offsets.get(one, 0)) for one, file in known.items()}
        return any(map(self._files.end_of, self._files.survey.new)) or self._lags(reached, reached)

    async def _update(self) -> None:
        if self._seen is not self._ranges:
            if self._seen is None or self._is_unsettled():
                await self._settle()
            self._note_list()
            if len(self._finished()) > 2 * FINISHED_KEPT:
                await self._store()
        elif self._waiting and not self._lags(self._offsets, self._offsets):
            await self._store()
        else:
            return
        self._open_waiting()

    # --- claims, renames and deletions

    def _has_claimed(self, partition: Partition) -> bool:
        return partition in self._files.own

    def _share(self) -> list[File]:
        """Return the new files that this rank should claim."""
        survey, rank, ranks = self._files.survey, self._ledgers.rank, self._ledgers.ranks
        # In this order, files that still grow get different ranks. A file that arrives later also cannot pass an
        # older one to a rank whose loop has ended.
        new = sorted(filter(self._files.end_of, survey.new), key=lambda one: one.changed_ns)
        if self._has_old_workers:  # A worker of 0.12.0 stores no claims, and reads the names that this rule gives it.
            return [one for one in new if owner(partition_of(one.name), ranks) == rank]
        loads = [self._loads[other] for other in range(ranks)]
        loads[rank] = sum(not one.ended for one in self._files.own.values())
        chosen = claimants([one.name for one in new], loads, len(survey.listing.selected))
        return [one for one, claimant in zip(new, chosen, strict=True) if claimant == rank]

    def _is_unsettled(self) -> bool:
        """Return whether the last listing differs from this rank's ledger, or depends on what another rank decides."""
        survey, others = self._files.survey, self._files.others
        if survey.cut or any(map(self._files.end_of, survey.new)):
            return True
        if not self._waiting and any(one in others and not others[one].offset for one in survey.found):
            return True  # The other rank may still withdraw its claim.
        for known in self._files.surveyed:
            if (file := survey.found.get(known.partition)) is None:
                if survey.is_missing(known) and not known.ended:
                    return True
            elif known.ended or file.name != known.name or file.size < known.end:
                return True
        return not self._files.unconfirmed.isdisjoint(survey.found)

    async def _settle(self) -> None:
        """Bring the ledger up to date with the directory."""
        await self._survey_again()
        self._follow_files()
        while not await self._claim_share():
            await self._survey_again()
            self._follow_files()

    async def _claim_share(self) -> bool:
        """Store the ledger with this rank's share of the new files. Return False if it had to withdraw a claim."""
        claims = await run_in_thread(self._new_claims)
        self._files.own.update(claims)
        self._files.unconfirmed |= claims.keys()
        self._forget(2 * len(claims))
        await self._store()
        if claims:
            await self._survey_again()
            self._follow_files()
            await self._store()  # Another rank may wait for a withdrawal.
        return claims.keys() <= self._files.own.keys()

    async def _survey_again(self) -> None:
        if self._listing is not None:  # Its survey began with older ledgers.
            await asyncio.wait([self._listing])
        await self._read_ledgers()
        await self._list()

    async def _read_ledgers(self) -> tuple[Ledger | None, dict[Partition, KnownFile], Progress]:
        """Note the other ranks' files. Return this rank's ledger, its files, and the offsets of all complete pushes."""
        stored, ledgers = await self._ledgers.read()
        rank, self._claimed, applied = self._ledgers.rank, stored.claimed, stored.applied
        files = files_by_rank(ledgers, self._claimed, self._ledgers.ranks)
        own, files[rank] = files[rank], {}
        others = {one: known for part in files for one, known in part.items()}
        holders = {one: other for other, part in enumerate(files) for one, known in part.items() if not known.ended}
        self._loads = Counter(holders.values())  # A file that two ranks have just claimed counts once.
        self._recorded = {one: known.offset for one, known in others.items()}
        self._files.others = {one: known.after(applied) for one, known in others.items()}
        self._inherited = stored.has_old_positions or any(one.inherited for one in ledgers.values())
        # The last rank to be upgraded also takes its files by the old rule, because the other ranks have left them.
        self._has_old_workers = self._inherited and len(ledgers) < self._ledgers.ranks
        return ledgers.get(rank), own, applied

    def _identify_by_name(self) -> None:
        """Give the files that an older position names their marks. Raises Gone if an offset cannot be right."""
        own = self._files.own
        for one, known in own.items():
            if known.mark is None and (file := self._files.survey.found.get(one)) is not None:
                offset = self._offset_of(one)
                with open(file.path, "rb") as opened:
                    if offset and os.pread(opened.fileno(), 1, offset - 1) != b"\n":
                        raise no_line_at(file.path, offset)
                    own[one] = known._replace(name=file.name, mark=mark_at(opened.fileno(), offset or file.size))

    def _follow_files(self) -> None:
        """Apply a survey that began after the ledgers were read."""
        survey, own = self._files.survey, self._files.own
        for one in survey.lost:
            del own[one]
        for one, known in own.items():
            if (file := survey.found.get(one)) is not None:
                self._files.unconfirmed.discard(one)
                if file.size < known.end:
                    self._report_unread(known, max(file.size, self._offset_of(one)))
                own[one] = known._replace(name=file.name, end=min(known.end, file.size), ended=False)
            elif survey.is_missing(known):
                own[one] = self._ended(known)
        self._files.unconfirmed &= own.keys()

    def _ended(self, known: KnownFile) -> KnownFile:
        if (file := self._files.survey.cut.get(known.partition)) is not None:
            cause = f"{file.path} begins like {self._name(known.partition)}, but was truncated or rewritten"
            raise Gone(cause, "restore the file, or move it out of the directory")
        if (archive := self._files.archived.get(known.partition)) is not None:
            known = known._replace(end=archive.end)
        if (offset := self._offset_of(known.partition)) < known.end:
            if not self._files.survey.never_had_lines(known):
                self._report_unread(known, offset)
            known = known._replace(offset=known.end)
            if known.partition in self._offsets:
                self._offsets[known.partition] = known.end
        return known._replace(ended=True)

    def _report_unread(self, known: KnownFile, offset: int) -> None:
        lines = f"the events of {self._name(known.partition)} from offset {offset} to {known.end}"
        cause = f"{lines} vanished with a deletion, a move or a truncation of {known.name}"
        hint = SKIP_EXPIRED
        if (archive := self._files.archived.get(known.partition)) is not None:
            cause = f"{lines} were compressed into {archive.path}"
            hint = f"decompress that file elsewhere, and move the result into the directory; {hint}"
        if not self._skip_expired:
            raise Gone(f"{cause} before they were read", hint)
        log.warning("%s, and are skipped", cause)

    def _new_claims(self) -> dict[Partition, KnownFile]:
        survey, taken, claims = self._files.survey, {*self._files.own, *self._files.others}, {}
        for file in self._share():
            later = (f"{os.path.basename(file.name)}/{number}" for number in itertools.count(2))
            partition = next(one for one in itertools.chain([partition_of(file.name)], later) if one not in taken)
            if (mark := survey.mark_at(file, end := self._files.end_of(file))) is not None:
                claims[partition] = KnownFile(partition, file.name, 0, end, mark)
                taken.add(partition)
        return claims

    def _forget(self, count: int) -> None:
        """Forget the oldest vanished files. Only new files displace them, so an empty mount point costs nothing."""
        own, named = self._files.own, self._claimed.offsets.keys() | self._offsets.keys()
        ended = [one for one, known in own.items() if known.ended and known.offset >= known.end and one not in named]
        for one in ended[:-ENDED_KEPT][:count]:
            del own[one]

    # --- open files

    def _offset_of(self, partition: Partition) -> int:
        return self._offsets.get(partition, self._files.own[partition].offset)

    def _note_list(self) -> None:
        own, self._seen = self._files.own, self._ranges
        listed = [one for one in own if one in self._ranges and one not in self._files.unconfirmed]
        for one in listed:
            if (end := self._ranges[one].stop) > own[one].end:
                own[one] = own[one]._replace(end=end)
            if one in self._offsets:
                self._ends[one] = end
        self._waiting = in_order(one for one in listed if one not in self._offsets and self._lags_in_ledger(one))

    def _lags_in_ledger(self, partition: Partition) -> bool:
        return self._files.own[partition].offset < self._ranges[partition].stop

    def _open_waiting(self) -> None:
        room, opened = OPEN_BYTES_MAX - sum(map(_position_bytes, [*self._offsets, *self._carried.offsets])), 0
        for one in self._waiting:
            if (room := room - _position_bytes(one)) < 0 and self._lags(self._offsets, self._offsets):
                break
            self._open(one)
            opened += 1
        del self._waiting[:opened]

    def _open(self, partition: Partition) -> None:
        self._offsets[partition], self._ends[partition] = self._offset_of(partition), self._files.own[partition].end

    def _finished(self) -> list[Partition]:
        """Return the open files whose lines the model has all applied, in the order in which they were opened."""
        own, applied = self._files.own, self._applied[1].offsets
        reached = {one: max(own[one].offset, applied.get(one, 0)) for one in self._offsets}
        ends = {one: self._ranges[one].stop if one in self._ranges else own[one].end for one in self._offsets}
        return [one for one, offset in self._offsets.items() if reached[one] >= max(offset, ends[one])]

    async def _store(self) -> None:
        """Store the offsets of complete pushes in the ledger, and close the files that then need no position."""
        own, finished = self._files.own, self._finished()
        step, applied = self._applied  # Read after `finished`, so that it is at least as new.
        for one in applied.offsets.keys() & self._offsets.keys():
            own[one] = own[one]._replace(offset=max(own[one].offset, applied.offsets[one]))
        if (ledger := Ledger(self._source.name, dict(own), self._inherited)) != self._stored:
            await self._ledgers.write(ledger, step)
            self._stored = ledger
        kept = [] if self._waiting else [one for one in finished if not own[one].ended][-FINISHED_KEPT:]
        for one in set(finished) - set(kept):
            del self._offsets[one]
        self._ends = {one: end for one, end in self._ends.items() if one in self._offsets}


def _position_bytes(partition: Partition) -> int:
    """A position names a partition up to four times, with four offsets and a mark."""
    return 4 * len(json.dumps(partition)) + 120
