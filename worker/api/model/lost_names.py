"""Decides what a handle without a rank may still read after its model was changed or divided.

A change keeps most tables and tensors with their values, so their readers continue. Anything that it removed, renamed
or reset is *lost* to the handle. Even if the name still exists, its values would go back in time or belong to
something else.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from paramserver.errors import FailedPrecondition
from paramserver.model.spec import ModelSpec
from paramserver.worker.tables.names import full_name, places


def lost_names(before: ModelSpec, now: ModelSpec) -> dict[str, str]:
    """Return the tables and tensors of `before` that `now` does not continue, each with what happened to it."""
    had, has = _shapes(before), _shapes(now)
    lost = {name: "was removed or resized" for name, shape in had.items() if has.get(name) != shape}
    lost |= {name: fate for name, fate in reversed(list(_recorded_fates(before, now))) if name in had}
    # The keys of a shared table contain the numbers of its members, so those numbers must keep their meaning.
    members = {table.name: [one.name for one in table.separate] for table in now.tables if table.shared}
    for table in before.tables:
        names = [one.name for one in table.separate]
        if table.shared and (members.get(table.name, [])[: len(names)] != names or lost.keys() & names):
            lost.setdefault(table.name, "now stores other tables")
    return lost


def _shapes(spec: ModelSpec) -> dict[str, tuple[int, ...]]:
    tables = {name: (place.spec.dim,) for name, place in places(spec.tables).items()}
    return tables | {tensor.name: tensor.shape for tensor in spec.tensors}


def _recorded_fates(before: ModelSpec, now: ModelSpec) -> Iterator[tuple[str, str]]:
    for entry in (now.history or ())[len(before.history or ()) :]:
        when = f"by a change at step {entry.step}"
        for name in entry.removed:
            yield name, f"was {'reset' if name in entry.added else 'removed'} {when}"
        for name in entry.reset:
            yield name, f"was reset {when}"
        for name, new_name in entry.renamed:
            yield name, f"was renamed to {new_name!r} {when}"


def check_kept(names: Iterable[str], lost: Mapping[str, str], now: ModelSpec) -> None:
    """Raise FailedPrecondition if one of the tables or tensors is lost. A table may be given by its short name."""
    for given in names:
        name = given if given in _shapes(now) else full_name(given, lost)
        if name in lost:
            raise FailedPrecondition(
                f"{name!r} of model {now.name!r} {lost[name]}", "open the model again to read its current state"
            )
