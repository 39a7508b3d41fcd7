"""Changes the tables and tensors of an existing model (T9 whole-changes).

The client reads the model as a save does, rearranges the result, and loads it as the model's next generation.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from paramserver.common.listing import listed
from paramserver.model import clocks
from paramserver.model.grouped_update import first_scalars
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec
from paramserver.numerics.tables.keys import member_numbers
from paramserver.numerics.tables.pages import Page
from paramserver.numerics.tables.spec import ROWS_MAX, TableSpec
from paramserver.numerics.types import FLOAT
from paramserver.worker.checkpoint.contents import Checkpoint, initial_scalars
from paramserver.worker.checkpoint.load import Loader
from paramserver.worker.checkpoint.save import Saver
from paramserver.worker.checkpoint.shared_state import has_shared_state, read_with_shared_state
from paramserver.worker.checkpoint.tables import SavedTable, spooled
from paramserver.worker.cluster.catalogue import Description
from paramserver.worker.device.arrays import array_of
from paramserver.worker.errors import FailedPrecondition, InvalidArgument, RankTaken
from paramserver.worker.tables.edits import RowEditor
from paramserver.worker.tables.loading import RowLoader, pages_of
from paramserver.worker.tables.names import full_name, is_unnamed, places, with_members


@dataclass(frozen=True)
class Change:
    """Allows a script to change the tables and tensors of an existing model, and keep everything else.

    It has no effect if the model already matches the script, so a restarted script can pass it again.

    Attributes:
        rename: The new name of each renamed table, by its old name.
        remove: The tables, tensors or submodules whose stored values may be deleted.
        fresh: The tensors or submodules that start from the script's values, without optimizer state.
    """

    rename: Mapping[str, str] = field(default_factory=dict)
    remove: Collection[str] = ()
    fresh: Collection[str] = ()

    def __post_init__(self) -> None:
        if isinstance(self.remove, str) or isinstance(self.fresh, str) or not isinstance(self.rename, Mapping):
            raise InvalidArgument(repr(self), "pass rename as a dict, and remove and fresh as lists of names")


def adopted(found: ModelSpec, asked: ModelSpec) -> ModelSpec:
    """Return `asked` with the order of the existing tables, and with the initial values that they have inherited."""
    there, tables = {table.name: table for table in found.tables}, []
    for table in asked.tables:
        old = there.get(table.name, table)
        if is_unnamed(old) or not table.shared:
            table = replace(table, members=old.members)
        elif len(old.members) == len(table.members):
            pairs = zip(table.members, old.members, strict=True)
            table = replace(table, members=tuple(new._replace(seed=one.seed, origin=one.origin) for new, one in pairs))
        tables.append(table)
    order = {name: at for at, name in enumerate(there)}
    return replace(asked, tables=tuple(sorted(tables, key=lambda table: order.get(table.name, len(order)))))


def differs(found: ModelSpec, asked: ModelSpec) -> bool:
    """Return whether the models have other tables or tensors, but are trained in the same way."""
    shapes = [
        {one.name: one.shape for one in spec.tensors} | {one.name: (one.dim,) for one in spec.tables}
        for spec in (found, asked)
    ]
    same = replace(found, name=asked.name, tensors=asked.tensors, tables=asked.tables, block_bytes=asked.block_bytes)
    if found.param_groups and asked.param_groups and found.optimizer.kind == asked.optimizer.kind:
        same = replace(same, optimizer=asked.optimizer, param_groups=asked.param_groups)
    return shapes[0] != shapes[1] and same == asked


def is_regrouping(found: ModelSpec, asked: ModelSpec) -> bool:
    """Return whether the models have the same tensors and tables, and differ only in which tables share storage."""
    try:
        plan = Plan(found, asked, Change())
    except InvalidArgument:
        return False
    return len(plan.sources) == len(places(asked.tables)) and len(plan.kept) == len(asked.tensors)


def _covers(given: Collection[str], name: str) -> bool:
    return any(f"{name}.".startswith(f"{one}.") for one in given)


class Plan:
    """The new spec, and the source of each of its tables and tensors. The constructor raises InvalidArgument."""

    def __init__(self, found: ModelSpec, asked: ModelSpec, change: Change) -> None:
        new = places(asked.tables)
        self.stored = {one.name: with_members(one, [*new, *change.rename, *change.remove]) for one in found.tables}
        old, self.sources = places(self.stored.values()), dict[str, str]()
        renamed = {full_name(name, old): full_name(to, new) for name, to in change.rename.items()}
        removed = {full_name(name, old) for name in change.remove}
        for name, place in old.items():
            to = renamed.get(name, name)
            if to in self.sources or (to != name and to in old and to not in removed):
                raise InvalidArgument(
                    f"table {name!r} cannot be renamed to {to!r}, which exists", "choose another name"
                )
            if _covers(removed, name):
                if name in new and new[name].spec.dim == place.spec.dim and name not in renamed.values():
                    raise InvalidArgument(
                        f"table {name!r} is to be removed, but the script has it", "omit it from remove="
                    )
            elif to not in new or new[to].spec.dim != place.spec.dim:
                cause = (
                    f"the script has no table {to!r} of width {place.spec.dim}, so the rows of {name!r} would be lost"
                )
                if unknown := sorted((renamed.keys() | removed) - old.keys()):
                    cause += f"; the change names {unknown[0]!r}, which is not a stored table"
                raise InvalidArgument(cause, "list the table in Change(rename=) or in Change(remove=)")
            elif _rules(new[to].spec) != _rules(place.spec):
                raise InvalidArgument(f"table {to!r} has another optimizer, admit_after or expiry than its stored rows")
            else:
                self.sources[to] = name
        tables = []
        for table in asked.tables:
            members = []
            for one in table.separate:
                was = old[self.sources[one.name]].spec if one.name in self.sources else one
                known = self.sources.get(one.name) is None or not is_unnamed(_named(found, old[was.name].stored.name))
                members.append(was.member._replace(name=one.name, max_rows=max(one.max_rows, was.max_rows * known)))
            total = min(ROWS_MAX, max(table.max_rows, sum(one.max_rows for one in members)))
            table = replace(table, max_rows=total, members=())
            tables.append(table if members == [table.member] else replace(table, members=tuple(members)))
        self.spec = replace(asked, tables=tuple(tables))
        self.kept = self._kept_tensors(found, asked, change)

    @staticmethod
    def _kept_tensors(found: ModelSpec, asked: ModelSpec, change: Change) -> set[str]:
        shapes = {one.name: one.shape for one in asked.tensors}
        if unknown := [one for one in change.fresh if not any(_covers([one], name) for name in shapes)]:
            raise InvalidArgument(
                f"fresh: there is no tensor {unknown[0]!r}", f"the tensors are {listed(shapes, ', ')}"
            )
        kept = {one.name for one in found.tensors if not _covers([*change.fresh, *change.remove], one.name)}
        for one in found.tensors:
            if one.name in kept and shapes.get(one.name) != one.shape:
                cause = (
                    f"tensor {one.name!r} has the shape {one.shape}, but the script has {shapes.get(one.name, 'none')}"
                )
                raise InvalidArgument(cause, f"list it in Change({'fresh' if one.name in shapes else 'remove'}=)")
        return kept

    def applied(self, saved: Checkpoint, initial: Any) -> Checkpoint:
        """Return the changed checkpoint. `initial` has the values of new tensors."""
        old, new, grouped = Layout(saved.spec), Layout(self.spec), bool(self.spec.param_groups)
        rows = [tuple(saved.scalars[at, : len(first_scalars(old, at))].tolist()) for at in range(old.blocks)]
        ticks = {*(clocks.in_scalars(saved.spec, row) for row in rows), *saved.part_clocks}
        if saved.unfinished is not None or len(ticks) > 1:
            cause = f"model {self.spec.name!r} was stopped in the middle of a step"
            raise FailedPrecondition(cause, "run the previous script for one more step, and then change the model")
        tick, values = next(iter(ticks), ()), initial() if callable(initial) else initial
        flats = [np.zeros(new.elements, FLOAT) for _ in range(1 + len(saved.slots))]
        before = {one.name: old.tensor_slice(at) for at, one in enumerate(saved.spec.tensors) if one.name in self.kept}
        for at, one in enumerate(self.spec.tensors):
            if one.name not in before:
                flats[0][new.tensor_slice(at)] = array_of(one.name, values[one.name]).reshape(-1)
            for flat, source in zip(flats, (saved.weights, *saved.slots) if one.name in before else (), strict=False):
                flat[new.tensor_slice(at)] = source[before[one.name]]
        counts = {
            saved.spec.tensors[at].name: count
            for block, row in enumerate(rows)
            for at, count in zip(old.tensors_in(block), row[1:], strict=False)
        }
        scalars = initial_scalars(new)
        for block in range(new.blocks if rows else 0):
            names = (self.spec.tensors[at].name for at in new.tensors_in(block))
            row = (rows[0][0], *(counts[one] if one in before else 0 for one in names), *tick) if grouped else rows[0]
            scalars[block, : len(row)] = row
        leaves = {one.spec.name: one for table in saved.tables for one in table.with_members}
        tables = tuple(self._table(table, saved, leaves) for table in self.spec.tables)
        return replace(saved, spec=self.spec, weights=flats[0], slots=tuple(flats[1:]), scalars=scalars, tables=tables)

    def _table(self, spec: TableSpec, saved: Checkpoint, leaves: Mapping[str, SavedTable]) -> SavedTable:
        sources = [self.sources.get(one.name, "") for one in spec.separate]
        for table in saved.tables:
            if [one.name for one in table.spec.separate] == sources and table.spec.filter_blocks == spec.filter_blocks:
                return replace(table, spec=spec)  # The keys stay the same, so the admission counts remain valid.
        members = tuple(leaves.get(name, SavedTable(spec, 0, {}, {})) for name in sources)
        return SavedTable(spec, max(one.updates for one in members), {}, {}, members)

    def added_rows(self, table: SavedTable, given: Any) -> Iterator[Page]:
        """Yield those of a stored table's initial rows that belong to new tables."""
        added = np.array([one.name not in self.sources for one in table.spec.separate])
        for page in pages_of(table.spec, given) if added.any() else ():
            own = added[member_numbers(page.hashes) * table.spec.shared]
            yield Page(page.hashes[own], page.steps[own], page.values[own], updates=table.updates)


def _named(spec: ModelSpec, name: str) -> TableSpec:
    return next(table for table in spec.tables if table.name == name)


def _rules(table: TableSpec) -> object:
    return replace(table.optimizer, learning_rate=0.0), table.admit_after, table.expire_after_steps


async def apply_change(
    editor: RowEditor,
    new_saver: Callable[[], Saver],
    found: Description,
    plan: Plan,
    initial: Any,
    rows: Mapping[str, Any],
) -> Description:
    """Replace `found` atomically. Raises RankTaken or FailedPrecondition if a worker is using it."""
    network, cluster, routes, catalogue = editor.network, editor.cluster, editor.routes, editor.catalogue
    # Taking over every rank fences off any worker that has lost its lease but is still running.
    for one in sorted((one for one in found.ranks if one.lease_epoch), key=lambda one: not one.held):
        try:
            await catalogue.release_rank(found, one.rank, (await catalogue.claim_rank(found, one.rank)).lease_epoch)
        except RankTaken as taken:
            cause = f"model {found.spec.name!r} cannot change while its old workers are alive: {taken.cause}"
            raise RankTaken(cause, "stop them first", holder=taken.holder, lease_ends_ms=taken.lease_ends_ms) from None
    found, edits = await catalogue.describe_again(found), await editor.counts(found)
    if any(one.held for one in found.ranks):
        raise FailedPrecondition("a worker joined the model during the change", "stop it and try again")

    def read(spec: TableSpec, pages: Any, arrived: Callable[[int], None]) -> Any:
        return spooled(plan.stored[spec.name], pages(), Path(tempfile.gettempdir()), arrived, weights_only=False)

    def saver() -> Saver:
        (made := new_saver()).read_table = read
        return made

    if await has_shared_state(catalogue, found):
        saved = await read_with_shared_state(catalogue, saver, found, None, lambda _done, _total: None)
    else:
        saved = await saver().run_model(found, None, lambda _done, _total: None)
    changed = await asyncio.to_thread(plan.applied, saved, initial)

    async def open_(model: Description, epoch: int) -> Description:
        added = {
            one.spec.name: partial(plan.added_rows, one, rows[one.spec.name])
            for one in changed.tables
            if one.spec.name in rows
        }
        await RowLoader(network, cluster, routes, asyncio.to_thread, added, changed.part_clocks).load(model, epoch)
        if await editor.counts(found) != edits or (await catalogue.describe_again(found)).spec != found.spec:
            raise FailedPrecondition("rows or limits were edited during the change; nothing was changed", "try again")
        return await catalogue.open(model, epoch, found)

    loader = Loader(network=network, cluster=cluster, routes=routes, catalogue=catalogue)
    return await loader.run(changed, found.spec.name, lambda _done, _total: None, open_, changes=True)
