"""Defines the record of the changes that a model has had (T10 changes-once), which is part of its spec."""

from __future__ import annotations

import json
from typing import Any, NamedTuple, TypeAlias

from paramserver.common.listing import listed

Names: TypeAlias = tuple[str, ...]
Pairs: TypeAlias = tuple[tuple[str, str], ...]


class Declared(NamedTuple):
    """The sorted arguments of one `paramserver.Change`. Its name identifies it, or else its other arguments."""

    name: str = ""
    rename: Pairs = ()
    remove: Names = ()
    fresh: Names = ()

    def __str__(self) -> str:
        given = {"rename": dict(self.rename), "remove": [*self.remove], "fresh": [*self.fresh], "name": self.name}
        return f"Change({', '.join(f'{key}={value!r}' for key, value in given.items() if value)})"


class Entry(NamedTuple):
    """The changes that took effect together at `step`, and their effects on tensors and tables."""

    step: int
    changes: tuple[Declared, ...]
    added: Names = ()
    renamed: Pairs = ()
    removed: Names = ()
    reset: Names = ()
    settings: Names = ()

    def __str__(self) -> str:
        renamed = [f"{old} to {new}" for old, new in self.renamed]
        effects = zip(
            ("added", "renamed", "removed", "reset", "set"),
            (self.added, renamed, self.removed, self.reset, self.settings),
            strict=True,
        )
        text = "; ".join(f"{verb} {listed(names, ', ')}" for verb, names in effects if names) or "no effect on values"
        return f"step {self.step}: {text} ({listed(self.changes, ', ') or 'no new Change'})"


History: TypeAlias = tuple[Entry, ...]


def from_json(text: str) -> History:
    """Parse what `json.dumps` wrote for a history. Raises ValueError."""

    def names(found: Any) -> Names:
        return tuple(map(str, found))

    def pairs(found: Any) -> Pairs:
        return tuple((str(old), str(new)) for old, new in found)

    def declared(name: Any, rename: Any, remove: Any, fresh: Any) -> Declared:
        return Declared(str(name), pairs(rename), names(remove), names(fresh))

    try:
        return tuple(
            Entry(int(step), tuple(declared(*one) for one in changes), names(added), pairs(renamed), *map(names, rest))
            for step, changes, added, renamed, *rest in json.loads(text)
        )
    except (OverflowError, RecursionError, TypeError) as error:
        raise ValueError(f"not a history of changes: {error}") from None
