"""Carries out the revision of a change, or divides a model's tables again (T9 whole-changes).

The client reads the model as a save does, rearranges the result, and loads it as the model's next generation.
"""

from __future__ import annotations

import asyncio
import logging
import math
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from paramserver.errors import FailedPrecondition, InvalidArgument, RankTaken
from paramserver.model import clocks
from paramserver.model.companions import EPOCHS
from paramserver.model.grouped_update import first_scalars, joined_scalars, scalars_by_tensor, with_norm
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec
from paramserver.numerics.norms import NO_NORM
from paramserver.numerics.tables.keys import member_numbers
from paramserver.numerics.tables.pages import Page
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import FLOAT, float32
from paramserver.wire.offsets import OFFSETS_KEY
from paramserver.wire.records import POSITION_KEY
from paramserver.worker.checkpoint import resize
from paramserver.worker.checkpoint.change import Revision, warn_not_reset
from paramserver.worker.checkpoint.contents import Checkpoint, check_new_weights, padded, per_tensor_in
from paramserver.worker.checkpoint.load import Loader
from paramserver.worker.checkpoint.save import Saver
from paramserver.worker.checkpoint.shared_state import has_shared_state, read_with_shared_state
from paramserver.worker.checkpoint.tables import SavedTable, spooled
from paramserver.worker.cluster.catalogue import CHANGE_POLL_S, Catalogue, Description
from paramserver.worker.cluster.companions import delete_companions, delete_constants
from paramserver.worker.device.arrays import array_of
from paramserver.worker.device.batches import with_host_arrays
from paramserver.worker.push.initial_values import RunInThread
from paramserver.worker.tables.applied_rows import APPLIED_KEY
from paramserver.worker.tables.edits import RowEditor
from paramserver.worker.tables.loading import RowLoader, pages_of
from paramserver.worker.types.known_files import FILES_KEY

log = logging.getLogger("paramserver")


def _rearranged(revision: Revision, saved: Checkpoint, initial: Any) -> Checkpoint:
    """Return the changed checkpoint. `initial` has the values of new and reset tensors."""
    if revision.resets_offsets:
        saved = _without_offsets(saved)
    if saved.spec.mode.asynchronous and revision.sets_ranks:
        if revision.spec.ranks != saved.spec.ranks:
            saved = resize.asynchronous(saved, revision.spec.ranks)
        if not revision.edits:
            return _only_resized(revision, saved)
    resized = revision.spec.ranks != saved.spec.ranks
    same_blocks = (revision.spec.tensors, revision.spec.block_bytes) == (saved.spec.tensors, saved.spec.block_bytes)
    # The old number of workers may no longer be available, so the new workers finish a partly applied step.
    if saved.unfinished is not None and not (resized and same_blocks and not revision.entry.reset):
        cause = f"model {saved.spec.name!r} was stopped in the middle of a step"
        raise FailedPrecondition(cause, "run the previous script for one more step, and then change the model")
    old, rows = Layout(saved.spec), saved.scalar_rows()
    _check_batches_are_complete(saved)
    saved = replace(saved, records=tuple(one for one in saved.records if one.key != APPLIED_KEY))
    # A worker may have died during an asynchronous push. That push counts as complete, so no value gets it twice.
    ticks = tuple(map(max, zip(*(clocks.in_scalars(saved.spec, one) for one in rows), *saved.part_clocks, strict=True)))
    step, tables = sum(ticks) or saved.step, tuple(_table(revision, table, saved) for table in revision.spec.tables)
    spec = replace(revision.spec, tables=tuple(table.spec for table in tables))
    if revision.recorded:
        spec = replace(spec, history=(*(spec.history or ()), revision.entry._replace(step=step)))
    new, values = Layout(spec), initial() if callable(initial) else initial
    if isinstance(values, dict):
        values = with_host_arrays(
            {name: values[name] for name in values if name not in revision.kept}, "initial", depth=1
        )
    flats = [np.zeros(new.elements, FLOAT) for _ in range(1 + len(saved.slots))]
    before = {one.name: old.tensor_slice(at) for at, one in enumerate(saved.spec.tensors)}
    for at, one in enumerate(spec.tensors):
        if one.name in revision.kept:
            for flat, source in zip(flats, (saved.weights, *saved.slots), strict=True):
                flat[new.tensor_slice(at)] = source[before[one.name]]
        elif one.name in values and (array := array_of(one.name, values[one.name])).shape == one.shape:
            flats[0][new.tensor_slice(at)] = array.reshape(-1)
        else:
            raise InvalidArgument(f"initial: expected values of shape {one.shape} for tensor {one.name!r}")
    scalars = rows if saved.unfinished else _scalars(revision, old, rows, new, ticks)
    return replace(
        saved,
        spec=spec,
        step=step,
        rates=_rescaled_rates(saved, spec),
        weights=flats[0],
        slots=tuple(flats[1:]),
        scalars=padded(scalars),
        per_tensor=per_tensor_in(new, scalars),
        records=resize.synchronous_records(saved, spec.ranks) if resized else saved.records,
        tables=tables,
        part_clocks=(ticks,) if ticks and tables else (),
    )


def _without_offsets(saved: Checkpoint) -> Checkpoint:
    """Drop all positions. Half a batch then counts as complete, because its source may be gone for good."""
    for rank in resize.half_batches(saved):
        log.warning("model %r keeps only a part of the last batch of rank %d", saved.spec.name, rank)
    records = tuple(one for one in saved.records if one.key not in (POSITION_KEY, OFFSETS_KEY, FILES_KEY))
    return replace(saved, records=records)


def _rescaled_rates(saved: Checkpoint, spec: ModelSpec) -> tuple[tuple[int, float], ...]:
    """Return the rates of `set_learning_rate` for a model of tables alone, whose own rate is that of its first table.

    Every table's rate is multiplied by the ratio of the set rate to the model's own, so that ratio must not change.
    """
    old, new = saved.spec.optimizer.learning_rate, spec.optimizer.learning_rate
    if old == new or not saved.rates:
        return saved.rates
    if all(rate == old for _, rate in saved.rates):
        return tuple((step, new) for step, _ in saved.rates)
    if not old or not new:
        cause = f"the rate of model {spec.name!r} cannot change from {old:g} to {new:g} after set_learning_rate"
        hint = f"call set_learning_rate({old:g}) first"
        raise InvalidArgument(f"{cause}, because the tables follow their ratio", hint)
    return tuple((step, float32(rate * new / old)) for step, rate in saved.rates)


def _only_resized(revision: Revision, saved: Checkpoint) -> Checkpoint:
    """Record the change of a resized checkpoint. Its blocks and parts stay as they are, so half a batch can remain."""
    history = (*(saved.spec.history or ()), revision.entry._replace(step=saved.step))
    return replace(saved, spec=replace(saved.spec, tables=tuple(one.spec for one in saved.tables), history=history))


def _check_batches_are_complete(saved: Checkpoint) -> None:
    """Reject half a push that has a position, because counting it as complete would lose events (S27 positions)."""
    if halves := resize.half_batches(saved):
        cause = f"model {saved.spec.name!r} has only a part of the last batch of rank {min(halves)}"
        raise FailedPrecondition(cause, "run the previous script until that rank has pushed once, and try again")


def _scalars(
    revision: Revision, old: Layout, rows: Sequence[tuple[float, ...]], new: Layout, ticks: clocks.Clocks
) -> list[tuple[float, ...]]:
    """Return the scalars of the new blocks. A tensor that is not kept starts with those of a new model."""
    kept: dict[str, tuple[float, ...]] = {}
    for block, row in enumerate(rows):
        kept |= {name: own for name, own in _by_name(old, block, row).items() if name in revision.kept}
    made = []
    for block in range(new.blocks):
        first = first_scalars(new, block)
        by_tensor = [kept.get(name, own) for name, own in _by_name(new, block, first).items()]
        if new.spec.param_groups:
            norm = rows[0][0] if rows else first[0]
            scalars = (norm, *(count for (count,) in by_tensor))
        else:
            scalars = joined_scalars(new, block, by_tensor)
        made.append(clocks.ending((*scalars, *clocks.split(new.spec, first)[1]), ticks))
    return made


def _by_name(layout: Layout, block: int, row: tuple[float, ...]) -> dict[str, tuple[float, ...]]:
    """Return the optimizer's scalars for each tensor of a block, in the block's order."""
    scalars, names = (
        clocks.split(layout.spec, row)[0],
        (layout.spec.tensors[at].name for at in layout.tensors_in(block)),
    )
    if layout.spec.param_groups:
        return {name: (count,) for name, count in zip(names, scalars[1:], strict=True)}
    return dict(zip(names, scalars_by_tensor(layout, block, with_norm(layout.spec, scalars, NO_NORM)), strict=True))


def _table(revision: Revision, spec: TableSpec, saved: Checkpoint) -> SavedTable:
    sources = [revision.sources.get(one.name, "") for one in spec.separate]
    leaves = {
        one.spec.name: replace(one, trained_with=one.spec.optimizer)
        for table in saved.tables
        for one in table.with_members
    }
    members = tuple(leaves.get(name, SavedTable(spec, 0, {}, {})) for name in sources)
    for table in saved.tables:
        if [one.name for one in table.spec.separate] == sources and table.spec.filter_blocks == spec.filter_blocks:
            # The keys stay the same, so the admission counts remain valid.
            table = replace(table, spec=spec, members=members * bool(table.members), trained_with=table.spec.optimizer)
            break
    else:
        own = [one.updates and one.updates - one.spec.member.behind for one in members]  # A new member has none.
        # Adam's bias correction and `lr_decay` need each member's own number of updates.
        counts = spec.optimizer.kind == "adam" or bool(spec.optimizer.numbers().get("lr_decay"))
        late = (one._replace(behind=(max(own) - count) * counts) for one, count in zip(spec.members, own, strict=False))
        table = SavedTable(replace(spec, members=tuple(late)), max(own), {}, {}, members)
    # A table with expiry measures ages in its own updates. Rows that were timed in another way start at the age of 0.
    if spec.expire_after_steps and any(
        not one.spec.expire_after_steps or one.updates != table.updates for one in members
    ):
        return replace(table, last_step=table.updates)
    return table


def _added_rows(revision: Revision, table: SavedTable, given: Any) -> Iterator[Page]:
    """Yield those of a stored table's initial rows that belong to new tables."""
    added = np.array([one.name not in revision.sources for one in table.spec.separate])
    for page in pages_of(table.spec, given) if added.any() else ():
        own = added[member_numbers(page.hashes) * table.spec.shared]
        yield Page(page.hashes[own], page.steps[own] + table.updates, page.values[own], updates=table.updates)


async def _fence(catalogue: Catalogue, found: Description, rank: int) -> None:
    """Take over a rank and release it, which fences off a worker that has lost its lease but is still running."""
    left_ms, extensions = math.inf, 0
    while True:
        try:
            return await catalogue.release_rank(found, rank, (await catalogue.claim_rank(found, rank)).lease_epoch)
        except RankTaken as taken:
            # An election extends a dead holder's lease once, so only a second extension proves a renewal.
            left_ms, extensions = taken.lease_ends_ms, extensions + (taken.lease_ends_ms > left_ms)
            if extensions > 1:
                cause = f"model {found.spec.name!r} cannot change while its old workers are alive: {taken.cause}"
                hint = "stop them first; if a script changes the model, pass the same changes on every worker"
                raise RankTaken(
                    cause, hint, holder=taken.holder, holder_name=taken.holder_name, lease_ends_ms=taken.lease_ends_ms
                ) from None
        await asyncio.sleep(CHANGE_POLL_S)


@dataclass(frozen=True)
class _Stopped:
    """A model whose workers are fenced off, with its contents and the number of row edits that they include."""

    model: Description
    edits: list[int]
    saved: Checkpoint
    shares_state: bool


async def _read(
    editor: RowEditor, new_saver: Callable[[], Saver], found: Description, stored: Mapping[str, TableSpec]
) -> _Stopped:
    """Read a model that no worker uses. `stored` gives the spec under which each table's rows are spooled."""
    catalogue = editor.catalogue
    for one in sorted((one for one in found.ranks if one.lease_epoch), key=lambda one: not one.held):
        await _fence(catalogue, found, one.rank)
    found, edits = await catalogue.describe_again(found), await editor.counts(found)
    if any(one.held for one in found.ranks):
        raise FailedPrecondition("a worker joined the model during the change", "stop it and try again")

    def read(spec: TableSpec, pages: Any, arrived: Callable[[int], None]) -> Any:
        return spooled(stored[spec.name], pages(), Path(tempfile.gettempdir()), arrived, weights_only=False)

    def saver() -> Saver:
        (made := new_saver()).read_table = read
        return made

    if shares_state := await has_shared_state(catalogue, found):
        saved = await read_with_shared_state(catalogue, saver, found, None, lambda _done, _total: None)
    else:
        saved = await saver().run_model(found, None, lambda _done, _total: None)
    return _Stopped(found, edits, saved, shares_state)


async def _replace(
    editor: RowEditor, stopped: _Stopped, changed: Checkpoint, added_rows: RowLoader | None = None
) -> Description:
    """Load `changed` as the model's next generation, unless the model was used or edited since it was read."""
    catalogue, found = editor.catalogue, stopped.model

    async def open_(model: Description, epoch: int) -> Description:
        if added_rows is not None:
            await added_rows.load(model, epoch)
        await editor.fence(found)
        edits, now = await editor.counts(found), await catalogue.describe_again(found)
        if (edits, now.spec, now.rates) != (stopped.edits, found.spec, found.rates):
            cause = "the learning rate, rows or limits were edited during the change; nothing was changed"
            raise FailedPrecondition(cause, "try again")
        return await catalogue.open(model, epoch, found)

    loader = Loader(network=editor.network, cluster=editor.cluster, routes=editor.routes, catalogue=catalogue)
    model = await loader.run(changed, found.spec.name, lambda _done, _total: None, open_, changes=True)
    if stopped.shares_state:
        await delete_companions(catalogue, model, keep_own=True)
    return model


async def apply_change(
    editor: RowEditor,
    new_saver: Callable[[], Saver],
    found: Description,
    revision: Revision,
    initial: Any,
    rows: Mapping[str, Any],
    aside: RunInThread,
) -> Description:
    """Replace `found` atomically. Raises RankTaken or FailedPrecondition if a worker is using it.

    `aside` runs the code that reads `initial` and `rows`.
    """
    name, stopped = found.spec.name, await _read(editor, new_saver, found, revision.stored)
    changed = await aside(partial(_rearranged, revision, stopped.saved, initial))
    await aside(partial(check_new_weights, changed, revision.kept))
    if changed.spec.ranks != found.spec.ranks:  # The new ranks repeat the collective calls that began their epoch.
        await delete_constants(editor.catalogue, name, new_saver().lowest_version, force=True, kinds=[EPOCHS])
    added = {
        one.spec.name: partial(_added_rows, revision, one, rows[one.spec.name])
        for one in changed.tables
        if one.spec.name in rows
    }
    added_rows = RowLoader(editor.network, editor.cluster, editor.routes, aside, added, changed.part_clocks)
    model = await _replace(editor, stopped, changed, added_rows)
    if revision.recorded:
        log.warning("model %r changed at %s", name, revision.entry._replace(step=changed.step))
    warn_not_reset(name, revision.spared)
    return model


async def divide(editor: RowEditor, new_saver: Callable[[], Saver], found: Description) -> Description:
    """Replace `found` with an exact copy, whose parts the servers choose again (T12 parts-follow-servers)."""
    if not found.spec.tables or not found.open:
        lacks = "has no initial values yet" if found.spec.tables else "has no embedding tables"
        raise FailedPrecondition(f"model {found.spec.name!r} {lacks}, so there is nothing to divide")
    stopped = await _read(editor, new_saver, found, {one.name: one for one in found.spec.tables})
    # An asynchronous push that reached only some parts counts as complete, so no row gets it twice.
    _check_batches_are_complete(saved := stopped.saved)
    merged = (tuple(map(max, zip(*saved.part_clocks, strict=True))),) if saved.part_clocks else ()
    return await _replace(editor, stopped, replace(saved, part_clocks=merged))
