"""Decides which of a script's changes a model has not had yet, and what they do to it (T10 changes-once)."""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument
from paramserver.model.history import Declared, Entry
from paramserver.model.spec import Mode, ModelSpec
from paramserver.numerics.optimizers import Replace, sgd
from paramserver.numerics.optimizers.interface import decimal
from paramserver.numerics.tables.spec import ROWS_MAX, TableSpec
from paramserver.worker.tables.names import full_name, is_unnamed, places, with_members

log = logging.getLogger("paramserver")

_SETTINGS = ("admit_after", "expire_after_steps", "when_full")
_RESIZABLE = (Mode.FIXED, Mode.SSP, Mode.ASP)
_FROZEN = sgd(0.0)
"""The optimizer of a table that the script has frozen, and so names no optimizer for."""
_UNNAMED_RESIZE = re.compile(r"\d+ ranks")
"""The name under which a model records a change that has `ranks` but no name."""
_NEW = "pass a Change that the model has not had; name= makes a repeated one new"


@dataclass(frozen=True)
class Change:
    """One migration of an existing model, which keeps everything that the change does not name.

    The model records its changes and applies each only once, so they can stay in the script. Passing any change also
    lets the script add tables and tensors, and set another `admit_after`, `expire_after_steps`, `when_full` or
    hyperparameter of a table's optimizer.

    Attributes:
        rename: The new name of each renamed table, by its old name.
        remove: The tables, tensors or submodules that the script no longer has. Their stored values are deleted.
        fresh: The tensors or submodules that start from the script's values, without optimizer state.
        name: Identifies the change in place of its other arguments. To repeat a change, give it a new name.
        ranks: The new number of ranks of a model that is not elastic. Without `name`, it applies whenever the model has
            another number, so `Change(ranks=world_size)` can stay in the script.
        reset_offsets: Whether the model forgets its stream's source and offsets, so that it can read another source, or
            the same one again. Only `name` may accompany it.
    """

    rename: Mapping[str, str] = field(default_factory=dict)
    remove: Collection[str] = ()
    fresh: Collection[str] = ()
    name: str = ""
    ranks: int | None = None
    reset_offsets: bool = False

    def __post_init__(self) -> None:
        if isinstance(self.remove, str) or isinstance(self.fresh, str) or not isinstance(self.rename, Mapping):
            raise InvalidArgument(repr(self), "pass rename as a dict, and remove and fresh as lists of names")
        names = (self.name, *self.rename, *self.rename.values(), *self.remove, *self.fresh)
        if not all(isinstance(one, str) for one in names):
            raise InvalidArgument(repr(self), "expected every name to be a string")
        if self.ranks is not None and (type(self.ranks) is not int or self.ranks < 1):
            raise InvalidArgument(repr(self), "expected ranks to be a positive integer")
        if self.reset_offsets and (self.rename or self.remove or self.fresh or self.ranks):
            raise InvalidArgument(repr(self), "pass a list in which reset_offsets=True is a separate Change")


class _Resize(Declared):
    """A change with `ranks`. The model records it like any named change, in the format that release 0.7.0 reads."""

    ranks: int


class _Reset(Declared):
    """A change with `reset_offsets`. The model records it as a named change, which every release reads."""


def declared(given: Change | Sequence[Change] | None) -> tuple[Declared, ...]:
    """Return the argument `change` as the model records it. Raises InvalidArgument."""
    changes = [given] if isinstance(given, Change) else [] if given is None else given
    if not isinstance(changes, Sequence) or not all(isinstance(one, Change) for one in changes):
        raise InvalidArgument(f"change: {given!r}", "expected a paramserver.Change, or a list of them, oldest first")
    found: dict[object, Declared] = {}
    for one in changes:
        remove, fresh = (tuple(sorted(set(names))) for names in (one.remove, one.fresh))
        own = Declared(one.name, tuple(sorted(one.rename.items())), remove, fresh)
        if one.ranks:
            own = _Resize(one.name or f"{one.ranks} ranks", *own[1:])
            own.ranks = one.ranks
        if one.reset_offsets:
            own = _Reset(f"reset offsets: {one.name}" if one.name else "reset offsets")
        if any(own) and (own.name or own) in found:
            raise InvalidArgument(f"change: {own} is listed twice", "give the later one its own name=")
        found[own.name or own] = own
    return tuple(found.values())


def reject_ranks(given: Change | Sequence[Change] | None, adapter: str) -> None:
    """Raise InvalidArgument if a change has `ranks`, for an adapter that could not resume afterwards."""
    if any(isinstance(one, _Resize) for one in declared(given)):
        cause = f"{adapter} does not support Change(ranks=), because it cannot convert its position in the data"
        raise InvalidArgument(cause, "keep the number of workers, or start a new model from the trained weights")


def suggested(found: ModelSpec, asked: ModelSpec) -> str | None:
    """Return the change that a script with a different spec lacks, or None if no change can give it that spec."""
    if found.ranks == asked.ranks:
        return "Change()" if differs(found, asked) else None
    possible = found.mode in _RESIZABLE and _comparable(replace(found, ranks=asked.ranks), asked)
    return f"Change(ranks={asked.ranks})" if possible else None


def adopted(found: ModelSpec, asked: ModelSpec) -> ModelSpec:
    """Return `asked` with the model's stored form, its order of tables, and what their members have inherited."""
    there, tables = {table.name: table for table in found.tables}, []
    for table in asked.tables:
        old = there.get(table.name, table)
        if is_unnamed(old) or not table.shared:
            table = replace(table, members=old.members)
        elif len(old.members) == len(table.members):
            pairs = zip(table.members, old.members, strict=True)
            members = (new._replace(seed=one.seed, origin=one.origin, behind=one.behind) for new, one in pairs)
            table = replace(table, members=tuple(members))
        tables.append(table)
    order = {name: at for at, name in enumerate(there)}
    tables.sort(key=lambda table: order.get(table.name, len(order)))
    return replace(asked.in_form_of(found), tables=tuple(tables))


def _comparable(found: ModelSpec, asked: ModelSpec) -> bool:
    """Return whether the models are trained in the same way."""
    same = replace(found, name=asked.name, tensors=asked.tensors, tables=asked.tables, block_bytes=asked.block_bytes)
    # An optimizer on the workers stores its own state for each parameter group, so their number cannot change.
    if found.param_groups and asked.param_groups and not isinstance(found.optimizer, Replace):
        if found.optimizer.kind == asked.optimizer.kind:
            same = replace(same, optimizer=asked.optimizer, param_groups=asked.param_groups)
    if found.has_rate_of_table and asked.has_rate_of_table:
        same = replace(same, optimizer=asked.optimizer)
    return same == asked


def differs(found: ModelSpec, asked: ModelSpec) -> bool:
    """Return whether the models differ in tables, tensors or settings that a change can alter, and in nothing else."""
    shapes = [
        {one.name: one.shape for one in spec.tensors}
        | {one.name: (one.dim, one.admit_after, one.expire_after_steps, one.when_full) for one in spec.tables}
        for spec in (found, asked)
    ]
    there = {one.name: one for one in found.tables}
    retuned = any(_retuned(there[one.name], one) for one in asked.tables if one.name in there)
    return (shapes[0] != shapes[1] or retuned) and _comparable(found, asked)


def _retuned(was: TableSpec, now: TableSpec) -> dict[str, tuple[float, float]]:
    """Return the old and new value of each hyperparameter that differs, if the optimizers are of one kind."""
    if was.optimizer.kind != now.optimizer.kind or now.optimizer == _FROZEN:
        return {}
    old, new = was.optimizer.numbers(), now.optimizer.numbers()
    return {key: (decimal(old[key]), decimal(value)) for key, value in new.items() if value != old[key]}


def pending(found: ModelSpec, changes: Sequence[Declared]) -> list[Declared]:
    """Return the changes that the model has not recorded. Raises InvalidArgument if a recorded one was edited."""
    had = {one.name or one: one for entry in found.history or () for one in entry.changes}
    sizes, due = [one for one in changes if isinstance(one, _Resize)], list[Declared]()
    for one in changes:
        if isinstance(one, _Resize) and _repeats(found, one):
            if one is sizes[-1] and one.ranks != found.ranks:
                due += declared(Change(ranks=one.ranks))  # The change's other arguments have already been applied.
        elif (before := had.get(one.name or one, one)) != one:
            cause = f"model {found.name!r} has had {before}, but the script now has {one}"
            raise InvalidArgument(cause, "restore that change, and add another one after it")
        elif (one.name or one) not in had:
            due.append(one)
    return due


def _identity(change: Declared) -> Declared:
    """A change with `ranks` and no name stays the same change with any number of ranks."""
    return Declared("0 ranks", *change[1:]) if _UNNAMED_RESIZE.fullmatch(change.name) else change


def _repeats(found: ModelSpec, change: Declared) -> bool:
    """Return whether this is a change with `ranks` and no name that the model has had, perhaps with another number."""
    had = (_identity(one) for entry in found.history or () for one in entry.changes)
    return bool(_UNNAMED_RESIZE.fullmatch(change.name)) and _identity(change) in had


def revision_for(found: ModelSpec, asked: ModelSpec, changes: Sequence[Declared]) -> Revision | None:
    """Return the revision that gives the script its model, or None if no change is due. Raises InvalidArgument."""
    asked = asked.in_form_of(found)
    if not changes:
        # Without a change, only the way in which tables share storage may differ.
        with contextlib.suppress(InvalidArgument):
            if found.tables and differs(found, asked) and not any((revision := Revision(found, asked, ())).entry[2:]):
                return revision
        return None
    if sizes := [one.ranks for one in pending(found, changes) if isinstance(one, _Resize)]:
        if found.mode not in _RESIZABLE:
            cause = f"Change(ranks=) needs a model with fixed ranks, ASP or SSP, but {found.name!r} has the mode"
            raise InvalidArgument(f"{cause} {found.mode.name}", "keep ranks=, or start a new model from its weights")
        if sizes[-1] != asked.ranks:
            cause = f"the script has Change(ranks={sizes[-1]}), but opens model {found.name!r} with ranks={asked.ranks}"
            raise InvalidArgument(cause, "start as many workers as the change declares")
    resized = replace(found, ranks=asked.ranks) if sizes else found
    shared = {one.name for one in asked.tables if one.shared}
    due = (
        differs(found, asked)
        or any(is_unnamed(one) and one.name in shared for one in found.tables)
        or any(one.name or (any(one) and found.history is not None) for one in pending(found, changes))
    )
    return Revision(found, asked, changes) if due and _comparable(resized, asked) else None


def warn_not_reset(model: str, names: Collection[str]) -> None:
    if names:
        log.warning(
            "model %r has no record of its earlier changes, so it does not reset %s, which it may have reset before; "
            "to reset that now, pass a Change with a name=",
            model,
            listed(map(repr, sorted(names)), ", "),
        )


def _covers(given: Collection[str], name: str) -> bool:
    return any(f"{name}.".startswith(f"{one}.") for one in given)


def _reverts(setting: str, earlier: str) -> bool:
    """Return whether `setting` may restore the value that `earlier` replaced. 0.7.0 did not record that value."""
    new, old = (re.fullmatch(r"(\w+)=(\S+) for (.*?)(?: instead of (\S+))?", one) for one in (setting, earlier))
    return bool(new and old and new.group(1, 3) == old.group(1, 3) and old[4] in (None, new[2]))


class Revision:
    """The new spec, and the source of each of its tables and tensors. The constructor raises InvalidArgument.

    Attributes:
        stored: The existing stored tables by name, with their members.
        sources: The existing table that each of the script's tables continues.
        kept: The tensors that keep their values.
        spared: The tensors and tables that are kept only because the model has no record of its changes.
        entry: The new entry of the model's history, without its step.
    """

    def __init__(self, found: ModelSpec, asked: ModelSpec, changes: Sequence[Declared]) -> None:
        self._found, self._new, new_changes = found, places(asked.tables), pending(found, changes)
        names = [*self._new, *(name for one in new_changes for name in (*dict(one.rename), *one.remove))]
        self.stored = {one.name: one if one.name in self._new else with_members(one, names) for one in found.tables}
        self._old = places(self.stored.values())
        self._had, self._shapes = ({one.name: one.shape for one in spec.tensors} for spec in (found, asked))
        self.sources, self.kept, self.spared = {name: name for name in self._old}, set(self._had), set[str]()
        dropped = [one for entry in found.history or () for one in entry.changes if one not in changes]
        for at, change in enumerate(new_changes):
            sure = bool(change.name) or found.history is not None
            if sure:
                self._check_names(change, new_changes[:at], new_changes[at + 1 :])
            self._change_tables(change, new_changes[at + 1 :], sure=sure)
            self._change_tensors(change, new_changes[at + 1 :], dropped, sure=sure)
        self._check_nothing_is_lost(recorded=len(new_changes) < len(changes))
        self.spec = replace(asked, tables=tuple(map(self._table, asked.tables)), history=found.history)
        self.entry = self._entry(new_changes)
        if not any(self.entry[2:-1]):  # Other or reset tensors may have another meaning (M7 model-card).
            self.spec = replace(self.spec, card=found.card)
        # An older script may also follow the number of workers, so that alone does not make it a new one.
        edits = [one for one in new_changes if not (isinstance(one, _Resize) and _repeats(found, one))]
        if not any(map(any, edits)):
            self._check_nothing_is_undone(changes, new=bool(edits))
        self.recorded = bool(changes)
        """Whether the history gets the entry."""

    @property
    def sets_ranks(self) -> bool:
        """Whether a new change declares a number of ranks, which may be the number that the model has."""
        return any(isinstance(one, _Resize) for one in self.entry.changes)

    @property
    def resets_offsets(self) -> bool:
        return any(isinstance(one, _Reset) for one in self.entry.changes)

    @property
    def edits(self) -> bool:
        """Whether the revision changes more than the number of ranks."""
        return any(self.entry[2:-1]) or any(not one.startswith("ranks=") for one in self.entry.settings)

    def _check_names(self, change: Declared, earlier: Sequence[Declared], later: Sequence[Declared]) -> None:
        """Reject unknown names. A model that has missed several changes may never have had what one of them names."""
        tables, removed = self.sources, [name for one in later for name in one.remove]
        for what, given, known in (
            ("table", () if earlier else dict(change.rename), [*tables]),
            ("table or tensor", () if earlier else change.remove, [*tables, *self._had]),
            ("tensor", [one for one in change.fresh if not _covers(removed, one)], [*self._shapes]),
        ):
            for one in given:
                if not any(_covers([one, full_name(one, tables)], name) for name in known):
                    raise InvalidArgument(f"{change}: there is no {what} {one!r}", f"there are {listed(known, ', ')}")

    def _fits(self, name: str) -> bool:
        """Return whether the script has a table for the rows that now have this name."""
        return name in self._new and self._new[name].spec.dim == self._old[self.sources[name]].spec.dim

    def _change_tables(self, change: Declared, later: Sequence[Declared], *, sure: bool) -> None:
        """Rename and remove tables. Unless the change is `sure` to be new, do only what the script makes necessary."""
        live = self.sources
        renamed = {full_name(name, live): full_name(to, self._new) for name, to in change.rename}
        renamed = {
            name: to
            for name, to in renamed.items()
            if name in live and name != to and (sure or name not in self._new or to not in live)
        }
        removed = {full_name(name, live) for name in change.remove}
        for name in [name for name in live if _covers(removed, name)]:
            if self._fits(name) and name not in renamed.values():
                if not sure:
                    self.spared.add(name)
                    continue
                # A reset names the table itself, or is followed by a change that has no other purpose.
                if not any(name in removed or not (any(one[1:]) or isinstance(one, _Resize)) for one in later):
                    hint = "omit it from remove=; to add it again without rows, list another Change after this one"
                    raise InvalidArgument(f"table {name!r} is to be removed, but the script has it", hint)
            del live[name]
        for name, to in renamed.items():
            if to in live or name not in live:
                why = "which exists" if to in live else "because the change removes it"
                raise InvalidArgument(f"table {name!r} cannot be renamed to {to!r}, {why}", "choose another name")
            live[to] = live.pop(name)

    def _change_tensors(
        self, change: Declared, later: Sequence[Declared], dropped: Sequence[Declared], *, sure: bool
    ) -> None:
        """Reset and remove tensors. A layer whose shapes differ from the script's proves that its change is new."""
        layers = {name: name.rpartition(".")[0] or name for name in self._had}
        reshaped = {layers[name] for name, shape in self._had.items() if self._shapes.get(name) != shape}
        for name in sorted(name for name in self.kept if _covers([*change.fresh, *change.remove], name)):
            fresh = any(_covers(one.fresh, name) for one in (change, *later))
            if not fresh and self._shapes.get(name) == self._had[name]:
                if sure:
                    hint = "list only what the script has dropped in remove=, or reset this tensor with fresh="
                    raise InvalidArgument(f"tensor {name!r} is to be removed, but the script has it", hint)
                self.spared.add(name)
                continue
            if layers[name] not in reshaped and not change.name:
                if not sure:
                    self.spared.add(name)
                    continue
                # The user may have extended an earlier change, instead of adding one.
                if earlier := next((one for one in dropped if _covers(one.fresh, name)), None):
                    cause = f"{change} would reset the trained tensor {name!r} again, after {earlier}"
                    raise InvalidArgument(cause, "list only what is new in it, or give it a name= to repeat the reset")
            self.kept.remove(name)

    def _check_nothing_is_lost(self, *, recorded: bool) -> None:
        again = f"; {_NEW}" * recorded
        for name in self.sources:
            if not self._fits(name):
                was = self._old[self.sources[name]].spec
                cause = f"the script has no table {name!r} of width {was.dim}, so {was.name!r} would lose its rows"
                raise InvalidArgument(cause, f"add it, or list it in Change(rename=) or in Change(remove=){again}")
        for name, shape in self._had.items():
            if name in self.kept and (now := self._shapes.get(name, "none")) != shape:
                hint = f"list it in Change({'fresh' if name in self._shapes else 'remove'}=){again}"
                raise InvalidArgument(f"tensor {name!r} has the shape {shape}, but the script has {now}", hint)

    def _check_nothing_is_undone(self, changes: Sequence[Declared], *, new: bool) -> None:
        """Reject an older script. This script has no new change, except for an empty one if `new` is set."""
        history, hint = self._found.history or (), f"run the newer script, or if this is intended, {_NEW}"
        for entry in history:
            back = [repr(name) for name in self.entry.added if name in entry.removed or name in dict(entry.renamed)]
            pairs = ((one, other) for one in self.entry.settings for other in entry.settings)
            back += [one.partition(" instead")[0] for one, other in pairs if _reverts(one, other)]
            if back and not (new and entry.changes and set(entry.changes) <= set(changes)):
                cause = f"the script has {back[0]}, which model {self._found.name!r} lost at {entry}"
                raise InvalidArgument(cause, hint)
        had = {_identity(one): one for entry in history for one in entry.changes if any(one)}
        if self.edits and any(map(any, changes)) and (latest := [*had][-1]) not in map(_identity, changes):
            cause = f"the script differs from model {self._found.name!r}, and lacks its latest change, {had[latest]}"
            raise InvalidArgument(cause, hint)

    def _table(self, table: TableSpec) -> TableSpec:
        members = []
        for one in table.separate:
            if one.name not in self.sources:
                members.append(one.member)
                continue
            was, stored, _ = self._old[self.sources[one.name]]
            if table.optimizer == _FROZEN:
                table = replace(table, optimizer=was.optimizer)
            if table.optimizer.kind != was.optimizer.kind:
                cause = f"table {one.name!r} was trained with {was.optimizer}, but the script has {table.optimizer}"
                raise InvalidArgument(cause, "keep its optimizer, or pass its rows as initial_rows of a new table")
            known = stored in self._found.tables  # The members of an unnamed table have no limits of their own.
            members.append(was.member._replace(name=one.name, max_rows=max(one.max_rows, was.max_rows * known)))
        total = min(ROWS_MAX, max(table.max_rows, sum(one.max_rows for one in members)))
        table = replace(table, max_rows=total, members=())
        return table if members == [table.member] else replace(table, members=tuple(members))

    def _entry(self, changes: Sequence[Declared]) -> Entry:
        had, shapes, sources = self._had, self._shapes, self.sources
        added = (*(one for one in self._new if one not in sources), *(one for one in shapes if one not in had))
        settings = (
            f"{key}={now or None} for {name} instead of {was or None}"
            for name, source in sources.items()
            for key in _SETTINGS
            if (now := getattr(self._new[name].spec, key)) != (was := getattr(self._old[source].spec, key))
        )
        hyperparameters = (
            f"{key}={now} for {name} instead of {was}"
            for name, source in sources.items()
            for key, (was, now) in _retuned(self._old[source].spec, self._new[name].spec).items()
        )
        offsets = ["offsets=none"] * any(isinstance(one, _Reset) for one in changes)
        ranks = [f"ranks={self.spec.ranks}"] * (self.spec.ranks != self._found.ranks)
        return Entry(
            0,
            tuple(changes),
            added,
            tuple((source, name) for name, source in sources.items() if name != source),
            (*(one for one in self._old if one not in sources.values()), *(one for one in had if one not in shapes)),
            tuple(one for one in shapes if one in had and one not in self.kept),
            (*settings, *hyperparameters, *offsets, *ranks),
        )
