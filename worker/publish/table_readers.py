"""Implements `Weights.tables`. Each table is either a cache of recently used rows or a full copy at one step."""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, cast

import numpy as np
import numpy.typing as npt

from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.numerics.tables.keys import HASH, Distinct, Hashes, distinct, initial_rows, unhashed
from paramserver.numerics.tables.pages import Page
from paramserver.numerics.tables.spec import MEMBER_BITS, TableSpec
from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.tables.arrays import keys_of, like
from paramserver.worker.tables.names import Place, full_name, places


class TableReader(ABC):
    """One table of a version that a `Subscriber` returned, as in `weights.tables["ids"]`. It is thread-safe.

    Attributes:
        spec: The table's row width, optimizer and limits.
    """

    spec: TableSpec

    def lookup(self, keys: Any) -> Any:
        """Return the rows of some keys. A key without a row gets its initial value.

        Args:
            keys: Integers of any shape, with repeats: a list, or a NumPy, CuPy or PyTorch array.

        Returns:
            A new float32 array of shape `keys.shape + (dim,)`, in the library and on the device of the keys.

        Raises:
            InvalidArgument: The keys are not integers.
            DeadlineExceeded: A row is not in the cache, and the servers did not respond within the client's timeout.
        """
        if isinstance(keys, Distinct):
            return self._rows(keys.hashes)
        array = keys_of(self.spec, keys)
        found = distinct(array)
        return like(keys, found.expand(self._rows(found.hashes)).reshape(*array.shape, self.spec.dim))

    def rows(self) -> tuple[npt.NDArray[np.int64], Flat]:
        """Return the keys that have a row, in no useful order, and a copy of their rows.

        Raises:
            FailedPrecondition: The subscriber only caches rows, because it was created without `copy_tables=True`.
        """
        raise FailedPrecondition(
            f"rows() needs a copy of table {self.spec.name!r}, but this subscriber only caches rows",
            "pass copy_tables=True to the Subscriber, or --copy-tables to paramserver serve",
        )

    @abstractmethod
    def _rows(self, hashes: Hashes) -> Flat:
        """Return a new array with one row for each key hash. The hashes must be ascending."""


class _MemberReader(TableReader):
    """One member of a shared table."""

    def __init__(self, place: Place, stored: TableReader) -> None:
        self.spec, self._place, self.stored = place.spec, place, stored

    def rows(self) -> tuple[npt.NDArray[np.int64], Flat]:
        keys, values = self.stored.rows()
        own = keys >> MEMBER_BITS == self._place.number
        return keys[own] % (1 << MEMBER_BITS), values[own]

    def _rows(self, hashes: Hashes) -> Flat:
        return cast(Flat, self.stored.lookup(self._place.stored_keys(unhashed(hashes))))


class TableReaders(dict[str, TableReader]):
    """The tables of a version by name, as in `weights.tables`. An unknown name raises `KeyError`."""

    def _add(self, stored: Mapping[str, TableReader]) -> None:
        for name, place in places(one.spec for one in stored.values()).items():
            self[name] = stored[name] if place.number is None else _MemberReader(place, stored[place.stored.name])

    @property
    def _stored(self) -> dict[str, TableReader]:
        return {one.spec.name: one for one in (getattr(own, "stored", own) for own in self.values())}

    def __contains__(self, name: object) -> bool:
        return super().__contains__(name) or name in self._stored

    def __missing__(self, name: str) -> TableReader:
        if (found := self._stored.get(name) or self.get(full_name(name, self))) is None:
            raise KeyError(f"the weights have no table {name!r}; their tables are {list(self)}")
        return found

    def lookup(self, keys: Mapping[str, Any]) -> dict[str, Any]:
        """Return the rows of several tables, by table name.

        `keys` maps table names to their keys. It raises the errors of [`paramserver.TableReader.lookup`][], and
        InvalidArgument if `keys` is not a mapping.
        """
        if not isinstance(keys, Mapping):
            raise InvalidArgument(
                f"keys: received {type(keys).__name__}", "expected a mapping from table names to keys"
            )
        return {name: self[name].lookup(own) for name, own in keys.items()}


class CachedTable(TableReader):
    """A direct-mapped cache: a key's hash selects its only slot. All versions of a model share the cache."""

    def __init__(
        self,
        spec: TableSpec,
        fetch: Callable[[Hashes], Flat],
        rows: int,
        age_s_max: float,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`fetch` must return rows that include every step that was complete when it was called."""
        self.spec = spec
        self._fetch, self._age_s_max, self._clock = fetch, age_s_max, clock
        self._hashes = np.zeros(rows, HASH)
        self._values = np.zeros((rows, spec.dim), FLOAT)
        self._requested_s = np.full(rows, -np.inf)
        self._lock = threading.Lock()
        self._valid_s = -np.inf

    def _forget(self) -> None:
        """Stop using the rows that were requested until now, including those that have not arrived yet."""
        self._valid_s = self._clock()

    def _rows(self, hashes: Hashes) -> Flat:
        if not len(self._hashes):
            return self._fetch(hashes)
        slots = (hashes % np.uint64(len(self._hashes))).astype(np.intp)
        with self._lock:
            now_s, rows = self._clock(), self._values[slots]
            oldest_s = max(self._valid_s, now_s - self._age_s_max)
            usable = (self._hashes[slots] == hashes) & (self._requested_s[slots] > oldest_s)
        if len(missing := np.flatnonzero(~usable)):
            rows[missing] = self._fetch(hashes[missing])
            slots, first = np.unique(slots[missing], return_index=True)
            kept = missing[first]
            with self._lock:
                self._hashes[slots], self._values[slots], self._requested_s[slots] = hashes[kept], rows[kept], now_s
        return rows


class _Layer(NamedTuple):
    """The rows that changed during several consecutive steps, sorted by key hash.

    If a key was evicted, its entry in `values` is the row's initial value, and its entry in `stored` is false.
    """

    hashes: Hashes
    values: Flat
    stored: npt.NDArray[np.bool_]

    def find(self, hashes: Hashes) -> tuple[npt.NDArray[np.intp], npt.NDArray[np.bool_]]:
        """Return the position of each hash and whether it was found. A layer is never empty."""
        places = np.minimum(self.hashes.searchsorted(hashes), len(self.hashes) - 1)
        return places, self.hashes[places] == hashes


class TableCopy(TableReader):
    """All rows of a table at one step, in this process's memory. It never changes, and needs no servers."""

    def __init__(self, spec: TableSpec, layers: Sequence[_Layer] = ()) -> None:
        self.spec = spec
        self._layers = tuple(layers)
        """The layers, oldest first. Each is more than twice as large as the next. A `TableCopy` of a later step shares
        the older layers with this copy.
        """

    def rows(self) -> tuple[npt.NDArray[np.int64], Flat]:
        """Return the keys that have a row, in no useful order, and a copy of their rows. It raises nothing."""
        whole = _merged(self.spec, self._layers, oldest=True)
        return unhashed(whole.hashes), whole.values

    def _rows(self, hashes: Hashes) -> Flat:
        rows, missing = np.empty((len(hashes), self.spec.dim), FLOAT), np.arange(len(hashes))
        for layer in reversed(self._layers):
            places, found = layer.find(hashes[missing])
            rows[missing[found]], missing = layer.values[places[found]], missing[~found]
        rows[missing] = initial_rows(self.spec, hashes[missing])
        return rows

    def _after(self, pages: Sequence[Page]) -> TableCopy:
        """Return a new copy that includes the changed and evicted rows in these pages."""
        pieces = [_Layer(page.hashes, page.values, np.ones(len(page.hashes), bool)) for page in pages]
        if len(evicted := np.concatenate([page.evicted for page in pages])):
            pieces.append(_Layer(evicted, initial_rows(self.spec, evicted), np.zeros(len(evicted), bool)))
        layers, size = list(self._layers), sum(len(piece.hashes) for piece in pieces)
        while layers and 2 * size >= len(layers[-1].hashes):
            pieces.insert(0, layers.pop())
            size += len(pieces[0].hashes)
        newest = _merged(self.spec, pieces, oldest=not layers)
        return TableCopy(self.spec, [*layers, newest] if len(newest.hashes) else layers)


def _merged(spec: TableSpec, layers: Sequence[_Layer], *, oldest: bool) -> _Layer:
    """Merge layers into one. If a key is in several layers, the latest layer wins.

    An evicted key has an entry only to hide its rows in older layers. Pass `oldest` if no layer is older than the
    result. Such entries are then dropped.
    """
    hashes = np.concatenate([np.empty(0, HASH), *(layer.hashes for layer in layers)])
    stored = np.concatenate([np.empty(0, bool), *(layer.stored for layer in layers)])
    order = hashes.argsort(kind="stable")
    last = np.ones(len(order), bool)
    last[:-1] = hashes[order[1:]] != hashes[order[:-1]]
    kept = order[last & stored[order] if oldest else last]
    targets = np.full(len(hashes), -1)
    targets[kept] = np.arange(len(kept))
    values, start = np.empty((len(kept), spec.dim), FLOAT), 0
    for layer in layers:
        own = targets[start : (start := start + len(layer.hashes))]
        values[own[own >= 0]] = layer.values[own >= 0]
    return _Layer(hashes[kept], values, stored[kept])
