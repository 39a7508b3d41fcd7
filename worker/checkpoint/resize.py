"""Converts the clocks and the ranks' records of a stopped model to another number of ranks (S28 partitions).

An asynchronous model keeps its number of pushes, and divides them evenly among the new ranks, so that no rank of an SSP
model starts far behind. A batch that only some blocks have applied moves to one of the new ranks, with its clocks. That
rank completes it as it would after any restart.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from paramserver.common.listing import listed
from paramserver.errors import FailedPrecondition
from paramserver.model import clocks
from paramserver.model.clocks import Clocks
from paramserver.wire import offsets
from paramserver.wire.offsets import OFFSETS_KEY, Partition, Progress
from paramserver.wire.records import POSITION_KEY, STATE_BYTES_MAX, TRACKED_KEY, Record
from paramserver.worker import plain_data
from paramserver.worker.checkpoint.contents import Checkpoint, padded
from paramserver.worker.checkpoint.half_pushes import applied_rows
from paramserver.worker.tables.applied_rows import APPLIED_KEY
from paramserver.worker.types.known_files import (
    FILES,
    FILES_KEY,
    KnownFile,
    Ledger,
    claimants,
    files_by_rank,
    ledgers_in,
)

log = logging.getLogger("paramserver")


def half_batches(saved: Checkpoint) -> dict[int, Record]:
    """Return the position of each rank whose last batch is in only a part of an asynchronous model."""
    by_block, applied, found = _clocks_by_block(saved), applied_rows(saved), {}
    for record in saved.records if saved.spec.mode.asynchronous else ():
        steps = {one[record.rank] for one in by_block}
        if record.rank in applied:  # After a load, some rows may be ahead of their part's clock.
            steps.add(applied[record.rank].step + 1)
        if record.key == POSITION_KEY and steps == {record.step, record.step + 1}:
            found[record.rank] = record
    return found


def synchronous_records(saved: Checkpoint, ranks: int) -> tuple[Record, ...]:
    """Return the records for another number of ranks, which all resume from the newest tracked state of rank 0.

    Each remaining rank keeps its own position. Raises FailedPrecondition for an unfinished step with positions, because
    the blocks that have the step would ignore the new ranks' batches, and the others would lack the removed ranks'.
    """
    steps, positions = (saved.step,) * saved.spec.ranks, []
    for record in saved.records:
        if record.key == POSITION_KEY and saved.unfinished is not None:
            cause = f"model {saved.spec.name!r} has only a part of the last batches of its stream"
            raise FailedPrecondition(cause, "run the previous number of workers for one more step, and try again")
        if record.key == POSITION_KEY and record.rank < ranks:
            positions.append(_settled(record, saved.step) if _is_of_stream(record) else record)
    tracked = [replace(one, key=f"{TRACKED_KEY}/{saved.spec.ranks}") for one in _of_rank_0(saved, TRACKED_KEY)]
    others = [one for one in _other_records(saved) if not (tracked and one.key.startswith(TRACKED_KEY))]
    return _with_offsets([*others, *positions, *tracked], saved, steps, (saved.step,) * ranks, range(ranks))


def asynchronous(saved: Checkpoint, ranks: int) -> Checkpoint:
    """Return an asynchronous model with `ranks` ranks. Raises FailedPrecondition if a batch could not be completed."""
    halves = half_batches(saved)
    # A push without a position that reached only some blocks counts as complete, so that no value gets it twice.
    highest = map(max, zip(*_clocks_by_block(saved), strict=True))
    old_steps = [halves[rank].step if rank in halves else step for rank, step in enumerate(highest)]
    least, more = divmod(sum(old_steps), ranks)
    steps = [least + 1] * more + [least] * (ranks - more)
    moved = _new_ranks(saved, halves, ranks)

    def converted(old: Clocks) -> Clocks:
        new = list(steps)
        for rank in halves:
            new[moved[rank]] += old[rank] - old_steps[rank]
        return tuple(new)

    spec = replace(saved.spec, ranks=ranks)
    rows = saved.scalar_rows()
    scalars = padded(
        [(*clocks.split(saved.spec, row)[0], *converted(clocks.in_scalars(saved.spec, row))) for row in rows]
    )
    records = list(_shared_records(saved, least))
    for record in saved.records:
        if (
            record.rank in halves
            and record.step == old_steps[record.rank]
            and record.key in (POSITION_KEY, APPLIED_KEY)
        ):
            own = record
        elif record.key == POSITION_KEY and record.rank in moved:
            own = _settled(record, old_steps[record.rank])
        else:
            continue
        records.append(replace(own, rank=moved[record.rank], step=steps[moved[record.rank]]))
    if any(one.key == POSITION_KEY and not _is_of_stream(one) for one in saved.records):
        message = "model %r has positions that belong to ranks; only model.stream() divides them among the new ranks"
        log.warning(message, spec.name)
    part_clocks = tuple(map(converted, saved.part_clocks))
    complete = _with_offsets(records, saved, old_steps, steps, list(moved))
    return replace(saved, spec=spec, step=sum(steps), scalars=scalars, part_clocks=part_clocks, records=complete)


def _clocks_by_block(saved: Checkpoint) -> list[Clocks]:
    return [*(clocks.in_scalars(saved.spec, one) for one in saved.scalar_rows()), *saved.part_clocks]


def _new_ranks(saved: Checkpoint, halves: Mapping[int, Record], ranks: int) -> dict[int, int]:
    """Map the old ranks that remain to their new numbers. A removed rank with half a batch replaces one without."""
    moved = {rank: rank for rank in range(min(ranks, saved.spec.ranks))}
    removed = sorted(rank for rank in halves if rank >= ranks)
    if len(halves) > ranks or any(offsets.before_and_after(halves[rank])[1] is None for rank in removed):
        names = listed(sorted(halves), ", ")
        cause = f"model {saved.spec.name!r} has only a part of the last batches of ranks {names}"
        raise FailedPrecondition(cause, "run the previous number of workers until each has pushed once, and try again")
    for rank, replaced in zip(removed, (one for one in range(ranks) if one not in halves), strict=False):
        moved[rank] = moved.pop(replaced)
    return moved


def _is_of_stream(position: Record) -> bool:
    return any(one is not None and one.source for one in offsets.before_and_after(position))


def _settled(position: Record, step: int) -> Record:
    """Return the position of a rank at `step`, without a batch that no block has applied."""
    before, after = plain_data.loads(position.value)
    applied = after if after is not None and position.step < step else before
    return replace(position, step=step, value=plain_data.dumps((applied, None), "position", STATE_BYTES_MAX))


def _with_offsets(
    records: Sequence[Record], saved: Checkpoint, old: Sequence[int], new: Sequence[int], remaining: Sequence[int]
) -> tuple[Record, ...]:
    """Add the offsets of all partitions to the new ranks' records. `old` and `new` have the step of each rank."""
    progress, claimed = offsets.total(saved.records, old), offsets.claimed(saved.records)
    own = (one for one in saved.records if one.key == POSITION_KEY and one.rank in remaining)
    skipped = progress.skipped - offsets.total(own, old).skipped  # The remaining ranks still count their skips.
    if not claimed.kind:
        added = [_record(OFFSETS_KEY, 0, 0, replace(progress, skipped=skipped))] if progress.offsets else []
        return (*records, *added)
    empty = Progress(source=claimed.source, kind=claimed.kind, identity=claimed.identity, ranks=len(new))
    if claimed.kind == FILES:
        added = [_record(OFFSETS_KEY, 0, 0, replace(empty, skipped=skipped)), *_ledgers(saved, progress, len(new))]
    else:
        total = replace(empty, offsets=progress.offsets, ends=progress.ends, marks=progress.marks, skipped=skipped)
        added = [_record(OFFSETS_KEY, 0, 0, total)]
    # A worker of 0.12.0 would ignore these offsets, but it rejects a position of its own rank that it cannot read.
    kept = [one for one in records if one.key != POSITION_KEY or offsets.before_and_after(one) != (None, None)]
    lacking = set(range(len(new))) - {one.rank for one in kept if one.key == POSITION_KEY}
    return (*kept, *added, *(_record(POSITION_KEY, rank, new[rank], empty) for rank in sorted(lacking)))


def _record(key: str, rank: int, step: int, progress: Progress) -> Record:
    position = plain_data.dumps(progress.as_position(), "the offsets", STATE_BYTES_MAX)
    return Record(key, rank, step, plain_data.dumps((position, None), "the offsets", STATE_BYTES_MAX))


def _ledgers(saved: Checkpoint, applied: Progress, ranks: int) -> list[Record]:
    """Divide the known files among the new ranks."""
    claimed = offsets.claimed(saved.records)
    before = files_by_rank(ledgers_in(saved.records, claimed.source), claimed, saved.spec.ranks)
    # The files that each rank claimed last are the likeliest to grow. As neighbors, they get different ranks.
    ages = {one: len(part) - at for part in before for at, one in enumerate(part)}
    files = [one.after(applied) for part in before for one in part.values()]
    files.sort(key=lambda one: (not one.ended, -ages[one.partition]))
    divided: list[dict[Partition, KnownFile]] = [{} for _ in range(ranks)]
    for one, rank in zip(files, claimants([one.name for one in files], [0] * ranks, len(files)), strict=True):
        divided[rank][one.partition] = one
    return [Record(FILES_KEY, rank, 0, Ledger(claimed.source, own).encoded()) for rank, own in enumerate(divided)]


def _of_rank_0(saved: Checkpoint, key: str) -> list[Record]:
    return [one for one in saved.records if (one.key, one.rank) == (key, 0)]


def _other_records(saved: Checkpoint) -> list[Record]:
    converted = (POSITION_KEY, OFFSETS_KEY, FILES_KEY, APPLIED_KEY)
    return [one for one in saved.records if not one.rank and one.key not in converted]


def _shared_records(saved: Checkpoint, least: int) -> Iterator[Record]:
    """Yield the records of rank 0 that all ranks read, for ranks that start at step `least` or one later."""
    others = _other_records(saved)
    yield from (replace(one, step=min(one.step, least)) for one in others if not one.key.startswith(TRACKED_KEY))
    inherited = [one for one in others if one.key.startswith(f"{TRACKED_KEY}/")]
    for tracked in (_of_rank_0(saved, TRACKED_KEY) or inherited)[:1]:
        for step in (least, least + 1):
            yield replace(tracked, key=f"{TRACKED_KEY}/{saved.spec.ranks}", step=step)
