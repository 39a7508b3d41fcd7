"""Checks the arguments of one lookup, and arranges its rows like the caller's keys."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import numpy as np

from paramserver.errors import InvalidArgument
from paramserver.numerics.tables.keys import HASH, Distinct, hashed, unhashed
from paramserver.numerics.tables.spec import TableSpec
from paramserver.worker.api.arguments import check_version
from paramserver.worker.api.model.following import copied_keys
from paramserver.worker.api.model.handle import Handle
from paramserver.worker.device.batches import copy_all_to_device, with_host_arrays
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.reader import Reader
from paramserver.worker.tables.arrays import check_names, keys_of, like
from paramserver.worker.tables.lookup import LookupResult
from paramserver.worker.tables.names import MergedKeys
from paramserver.worker.tables.recent_keys import KEYS_MIN, distinct_again
from paramserver.worker.types.consistency import ANY, LINEARIZABLE, STALE_ADVICE, Consistency, check_consistency

REPEATED_VALUES_MAX = 1 << 14
"""Up to this many values of a table, receiving a row twice costs less than finding the repeated keys."""
_KEY = np.dtype(np.int64)
NO_HASHES = np.empty(0, HASH)


class TableRows(dict[str, Any]):
    """The result of `Tables.lookup`: an array of shape `keys.shape + (dim,)` for each requested table, by name."""

    __slots__ = ("age_ms", "confirmed", "version")

    def __init__(self, rows: Mapping[str, Any], version: int, age_ms: int = 0, confirmed: bool = True) -> None:
        super().__init__(rows)
        self.version = version
        """The number of steps applied to all of these rows. In asynchronous training, it is a lower limit."""
        self.age_ms = age_ms
        """After a lookup with `consistency`, the maximum age of the rows when they were read, in milliseconds.

        It is also set, and never 0, if `confirmed` is False.
        """
        self.confirmed = confirmed
        """False if the rows may be old, because no replica could confirm them. See `ALLOW_STALE`."""


class Lookup:
    """One lookup, whose keys are checked and copied on the caller's thread.

    `want` selects the version and the consistency. None selects the defaults.
    """

    def __init__(self, model: Handle, keys: Mapping[str, Any], want: PullTarget | None) -> None:
        model.check()
        self._following, self.want = model.following, want
        if not isinstance(keys, Mapping):
            check_names("keys", keys, ())
        self._given = dict(keys)
        self._keys = with_host_arrays(self._given, "keys", depth=1)
        self._prepare(self._following.reader_for(self._given))

    def _prepare(self, reader: Reader) -> None:
        """Sort the keys into the stored tables, which can differ in each generation of the model."""
        self.reader, keys, tables, positions = reader, self._keys, reader.model.spec.tables, reader.rows.positions
        if not keys:
            raise InvalidArgument("keys: no table", "expected the keys of at least one table")
        self._merged: MergedKeys | None = None
        if not keys.keys() <= positions.keys():
            plain = {name: unhashed(own.hashes) if isinstance(own, Distinct) else own for name, own in keys.items()}
            self._merged = MergedKeys(plain, tables, reader.rows.places)
            keys = self._merged.keys
        self.hashes = [NO_HASHES] * len(tables)
        self.values = 0
        """The number of values in the result."""
        self._asked: list[tuple[str, int, Distinct | None, tuple[int, ...]]] = []
        """For each table: its name, its position, its keys if only the distinct ones are read, and the rows' shape."""
        for name, given in keys.items():
            table, found = tables[position := positions[name]], None
            if isinstance(given, Distinct):
                self.hashes[position], count, shape = given.hashes, len(given.hashes), (len(given.hashes),)
            else:
                array = keys_of(table, given)
                count, shape = array.size, array.shape
                if not are_few(array, table):
                    found = distinct_again(table, array)
                self.hashes[position] = hashed(array) if found is None else found.hashes
            self.values += count * table.dim
            self._asked.append((name, position, found, (*shape, table.dim)))

    @property
    def advice(self) -> str:
        """What the caller can do after a timeout, other than to retry."""
        is_strict = self.want is None or self.want.consistency == LINEARIZABLE
        return STALE_ADVICE if self._following.worker is None and is_strict else ""

    def copy_keys(self) -> None:
        """Let the caller reuse its keys, which the lookup needs again if the model changes meanwhile."""
        if self._following.worker is None:
            self._keys = copied_keys(self._keys, self.reader.model.spec.tables)

    async def read(self) -> LookupResult:
        if (worker := self._following.worker) is not None:
            return await worker.read_rows(self.hashes, self.want)

        async def attempt(reader: Reader) -> LookupResult:
            if reader is not self.reader:
                self._prepare(reader)
            return await reader.read_rows(self.hashes, self.want)

        return await self._following.read(self._given, attempt)

    def expanded(self, found: LookupResult, rooms: Mapping[str, Any] | None = None) -> TableRows:
        """Arrange the rows like the caller's keys. Keys that were passed as `Distinct` get one row per distinct key.

        `rooms` has the result of `room_for_rows` for each table, if this runs on another thread than the caller's.
        """
        rows = {}
        for name, position, keys, shape in self._asked:
            own = found.rows[position]
            rows[name] = (own if keys is None else keys.expand(own)).reshape(shape)
        if self._merged:
            rows = self._merged.split(rows)
        filled = {name: room for name, room in rooms.items() if room is not None} if rooms else {}
        if filled:
            copy_all_to_device([rows[name] for name in filled], list(filled.values()), "rows")
        for name, given in self._given.items():
            if type(given) is not np.ndarray:
                rows[name] = filled[name] if name in filled else like(given, rows[name])
        return TableRows(rows, found.version, found.age_ms, found.confirmed)


def are_few(keys: Any, table: TableSpec) -> bool:
    """Return whether these are valid NumPy keys that a lookup sends as they are, without finding the repeated ones."""
    if type(keys) is not np.ndarray or keys.dtype != _KEY:
        return False
    return keys.size < KEYS_MIN and keys.size * table.dim <= REPEATED_VALUES_MAX


def wanted(
    model: Handle, version: int | None, min_version: int | None, consistency: Consistency | None
) -> PullTarget | None:
    """Return the target that a lookup's arguments select, or None for the defaults. Raises InvalidArgument."""
    if version is not None:
        check_version("version", version)
    if min_version is not None:
        check_version("min_version", min_version)
    if consistency is not None:
        check_consistency(consistency)
    elif version is None:
        consistency = model.consistency
    if min_version is None and consistency is None:
        return None if version is None else PullTarget(version)
    if version is not None:
        raise InvalidArgument(f"both version and {'consistency' if min_version is None else 'min_version'}", "pass one")
    return _at_least(min_version or 0, consistency or ANY)


@lru_cache(maxsize=64)
def _at_least(min_version: int, consistency: Consistency) -> PullTarget:
    return PullTarget(None, min_version, consistency)
