"""Translates the user's table names and keys to those of the stored tables (T6 shared-tables)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import combinations, islice
from typing import Any, NamedTuple

import numpy as np

from paramserver.common.checksum import crc32c
from paramserver.common.listing import listed
from paramserver.common.names import full_name as full_name
from paramserver.errors import InvalidArgument
from paramserver.numerics.tables.keys import Keys
from paramserver.numerics.tables.spec import MEMBER_BITS, Member, TableSpec
from paramserver.worker.tables.arrays import keys_of

GUESSES_MAX = 200_000


class Place(NamedTuple):
    """Where the table `spec` is stored. `number` is its number among the members of `stored`, or None."""

    spec: TableSpec
    stored: TableSpec
    number: int | None = None

    def stored_keys(self, keys: Any) -> Keys:
        """Translate the user's keys. Raises InvalidArgument for a key that the table cannot have."""
        array = keys_of(self.spec, keys)
        if self.number is None:
            return array
        if len(outside := array[(array < 0) | (array >= self.spec.max_rows)]):
            cause = (
                f"key {outside[0]} is out of range for the {self.spec.max_rows} embeddings of table {self.spec.name!r}"
            )
            raise InvalidArgument(cause, "check the key; for larger ones, raise num_embeddings or use any_key")
        return array + (self.number << MEMBER_BITS)


def places(tables: Iterable[TableSpec]) -> dict[str, Place]:
    """Return the user's tables by name."""
    return {
        one.name: Place(one, table, at if table.shared else None)
        for table in tables
        for at, one in enumerate(table.separate)
    }


def place_of(name: str, tables: Sequence[TableSpec]) -> Place:
    """Find a table by its stored, full or short name. Raises InvalidArgument."""
    for table in tables:
        if table.name == name:
            return Place(table, table)
    if (found := (known := places(tables)).get(full_name(name, known))) is None:
        hint = f"its tables are {listed(map(repr, known), ', ')}" if known else "create the model with tables="
        raise InvalidArgument(f"the model has no table {name!r}", hint)
    return found


class MergedKeys:
    """Merges the keys of the user's tables into `keys`, which has one flat array per stored table."""

    def __init__(
        self, given: Mapping[str, Any], tables: Sequence[TableSpec], known: Mapping[str, Place] | None = None
    ) -> None:
        """`known` is `places(tables)`, if the caller has it."""
        known, self._names = known or places(tables), list(given)
        self._groups: dict[str, dict[str, Keys]] = {}
        for name, keys in given.items():
            place = known.get(name) or place_of(name, tables)
            self._groups.setdefault(place.stored.name, {})[name] = place.stored_keys(keys)
        self.keys = {name: np.concatenate(list(own.values()), axis=None) for name, own in self._groups.items()}

    def split(self, stored: Mapping[str, Any]) -> dict[str, Any]:
        """Arrange the rows of `keys` like the user's keys."""
        rows: dict[str, Any] = {}
        for table, own in self._groups.items():
            merged, start = stored[table], 0
            for name, keys in own.items():
                rows[name] = merged[start : start + keys.size].reshape(*keys.shape, merged.shape[1])
                start += keys.size
        return {name: rows[name] for name in self._names}


def shared_name(dim: int, members: Iterable[str]) -> str:
    """Return the last part of a shared table's name. It depends on the members, whose numbers it therefore fixes."""
    return f"width{dim}-{crc32c(repr(sorted(members)).encode()):08x}"


def is_unnamed(table: TableSpec) -> bool:
    """Return whether this is a shared table that does not record its members, as in release 0.5.0."""
    return not table.members and table.name.rpartition(".")[2][:-8] == f"width{table.dim}-"


def with_members(table: TableSpec, candidates: Iterable[str]) -> TableSpec:
    """Name the members of an unnamed table, by finding the candidates that give its name. Raises InvalidArgument."""
    if not is_unnamed(table):
        return table
    path, dot, last = table.name.rpartition(".")
    pool = sorted({name.rpartition(".")[2] for name in candidates if name.rpartition(".")[0] in (path, "")})
    for names in islice((one for size in range(len(pool), 1, -1) for one in combinations(pool, size)), GUESSES_MAX):
        if shared_name(table.dim, names) == last:
            start = table.max_rows, table.init_scale, table.seed or 0
            return replace(
                table,
                members=tuple(Member(path + dot + name, *start, at << MEMBER_BITS) for at, name in enumerate(names)),
            )
    raise InvalidArgument(
        f"{table.name!r} was stored without the names of its tables, and they are not among {listed(pool, ', ')}",
        "list the missing tables in Change(remove=) or rename=, or add fewer tables at once",
    )
