"""The ledgers in which the ranks of a model record the files of their stream (S28 partitions).

A rank's ledger is one record with the identity and the offset of each file that the rank has claimed. The rank writes
it when the directory changes. A position then needs only the files that are being read, so its size does not depend on
the number of files. A file's offset is the highest one in its ledger and in any position.
"""

from __future__ import annotations

import heapq
import json
import zlib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePosixPath
from typing import NamedTuple, Self

from paramserver.errors import FailedPrecondition
from paramserver.wire.offsets import Mark, Partition, Progress, owner
from paramserver.wire.records import STATE_BYTES_MAX, Record

FILES_KEY = "files"
FILES = "files"
"""The kind of source whose positions need ledgers."""
VERSION = 1


class KnownFile(NamedTuple):
    """A file that a rank has claimed. Its partition stays the same when the file is renamed."""

    partition: Partition
    name: str
    """The path, relative to the directory, at which the file was last seen."""
    offset: int
    end: int
    mark: Mark | None
    """Identifies the file. It is None if the offset comes from a position of release 0.12.0, or from a script."""
    ended: bool = False
    """Whether the file has vanished."""

    def after(self, progress: Progress) -> KnownFile:
        """Return this file with whatever is further in `progress`."""
        if (one := self.partition) not in progress.offsets:
            return self
        return self._replace(
            offset=max(self.offset, progress.offsets[one]),
            end=max(self.end, progress.ends.get(one, 0)),
            mark=max(filter(None, (self.mark, progress.marks.get(one))), default=None),
        )


class Ledger(NamedTuple):
    source: str
    files: Mapping[Partition, KnownFile]
    inherited: bool = False
    """Whether the model had positions of release 0.12.0, whose workers may still be running."""

    def encoded(self) -> bytes:
        """Raises FailedPrecondition if the ledger does not fit into a record."""
        data = zlib.compress(json.dumps([VERSION, self.source, self.inherited, [*self.files.values()]]).encode())
        if len(data) > STATE_BYTES_MAX:
            cause = f"one rank cannot record {len(self.files)} files of {self.source!r} in {STATE_BYTES_MAX} bytes"
            raise FailedPrecondition(cause, "move files out of the directory, or use more ranks")
        return data

    @classmethod
    def of(cls, record: Record) -> Self:
        version, *contents = json.loads(zlib.decompress(record.value))
        if version != VERSION:
            cause = f"rank {record.rank} has recorded the files of its stream in format {version}"
            raise FailedPrecondition(cause, "upgrade paramserver")
        source, inherited, rows = contents
        files = (KnownFile._make((*row, mark and tuple(mark), ended)) for *row, mark, ended in rows)
        return cls(source, {one.partition: one for one in files}, inherited)


def ledgers_in(records: Iterable[Record], source: str) -> dict[int, Ledger]:
    """Return the ledgers of a source by rank. Another source may have left one without ever pushing."""
    ledgers = {one.rank: Ledger.of(one) for one in records if one.key == FILES_KEY}
    return {rank: one for rank, one in ledgers.items() if one.source == source}


def files_by_rank(ledgers: Mapping[int, Ledger], claimed: Progress, ranks: int) -> list[dict[Partition, KnownFile]]:
    """Return each rank's files. Those that only positions name belong to the rank that release 0.12.0 gave them."""
    files = [dict(ledgers[rank].files) if rank in ledgers else {} for rank in range(ranks)]
    for partition in claimed.offsets.keys() - set().union(*files):
        if end := max(claimed.offsets[partition], claimed.ends.get(partition, 0)):
            files[owner(partition, ranks)][partition] = KnownFile(partition, str(partition), 0, end, None)
    return files


def partition_of(name: str) -> Partition:
    """Return the partition that a file's name suggests. `3.jsonl` is partition 3."""
    path = PurePosixPath(name)
    return int(path.stem) if path.stem.isascii() and path.stem.isdigit() else path.name


def claimants(names: Sequence[str], loads: Sequence[int], files: int) -> list[int]:
    """Return the rank that should claim each name. A rank's claim of its share does not change the others' shares.

    A file whose number counts the files goes to the rank of that partition. Each other one goes to the rank with the
    fewest files, because timestamps, for example, all have one remainder.

    Args:
        loads: The number of files that each rank already has.
        files: The number of files in the directory.
    """
    numbers = {at: one for at, one in enumerate(map(partition_of, names)) if isinstance(one, int) and one <= files}
    ranks = {at: owner(number, len(loads)) for at, number in numbers.items()}
    numbered = Counter(ranks.values())
    queue = sorted((load + numbered[rank], rank) for rank, load in enumerate(loads))
    for at in range(len(names)):
        if at not in numbers:
            load, ranks[at] = queue[0]
            heapq.heapreplace(queue, (load + 1, ranks[at]))
    return [ranks[at] for at in range(len(names))]
