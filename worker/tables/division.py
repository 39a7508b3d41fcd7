"""Divides the keys of a lookup among the servers that hold their parts, and joins the rows again."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from paramserver.numerics.tables.keys import HASH, Hashes, is_ascending
from paramserver.numerics.tables.spec import TableSpec


class Share(NamedTuple):
    """The keys of one table in one part. `places` selects their rows in the table's result."""

    table: int
    hashes: Hashes
    places: slice | np.ndarray


class Division:
    """How the hashes of a model's tables are divided among its parts."""

    def __init__(self, tables: Sequence[TableSpec], parts: int) -> None:
        self._owners: list[list[int]] = []
        """For each table, the parts that have any of its keys, in the order of their hashes."""
        self._starts: list[Hashes] = []
        """For each table, the first hash of each of those parts."""
        for table in tables:
            ranges = sorted((own.start, part) for part in range(parts) if (own := table.part(part, parts)))
            self._owners.append([part for _, part in ranges])
            self._starts.append(np.array([table.first_hash(bucket) for bucket, _ in ranges], HASH))

    def shares(self, keys: Sequence[tuple[int, Hashes]]) -> dict[int, list[Share]]:
        """Return the shares of each part that has any of these keys."""
        shares: dict[int, list[Share]] = {}
        for table, hashes in keys:
            order = None if is_ascending(hashes) else hashes.argsort()
            ordered = hashes if order is None else hashes[order]
            edges = [*ordered.searchsorted(self._starts[table]).tolist(), len(ordered)]
            for part, start, stop in zip(self._owners[table], edges, edges[1:], strict=False):
                if start < stop:
                    places = slice(start, stop) if order is None else order[start:stop]
                    shares.setdefault(part, []).append(Share(table, ordered[start:stop], places))
        return shares
