"""A reference implementation of an embedding table: a dictionary of rows, updated one key at a time.

It shares only the hash, the initial values and the optimizers' NumPy definition with the servers. It counts key
occurrences exactly. The servers count them only approximately when they decide whether a key gets a row, but with only
a few hundred keys the result is the same.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import TypeAlias

import numpy as np

from paramserver.consensus.simulation.errors import Violated
from paramserver.lab.simulation.reference import Array, tree_sum
from paramserver.numerics.tables.keys import HASH, Hashes, Keys, hashed, initial_rows
from paramserver.numerics.tables.optimizers import rule_of, updated
from paramserver.numerics.tables.spec import TableSpec

Given: TypeAlias = tuple[Keys, Array] | None
"""What one rank pushes for a table: flat keys and one gradient per key, or nothing."""


class ReferenceTable:
    """A complete table, or only the given `buckets` of it. Every version is kept."""

    def __init__(self, spec: TableSpec, buckets: range | None = None) -> None:
        self.spec = spec
        self.buckets = range(spec.buckets) if buckets is None else buckets
        self.versions: list[dict[int, tuple[Array, int]]] = [{}]
        """For each version, maps a key's hash to its row and the number of the update that last changed the row."""
        self.counts: Counter[str] = Counter()
        self._occurrences: Counter[int] = Counter()
        self._updates = 0

    def bucket_of(self, hash_: int) -> int:
        return hash_ * self.spec.buckets >> 64

    def rows(self, hashes: Hashes, version: int = -1) -> Array:
        found = initial_rows(self.spec, hashes)
        for at, hash_ in enumerate(hashes.tolist()):
            if hash_ in self.versions[version]:
                found[at] = self.versions[version][hash_][0][: self.spec.dim]
        return found

    def lookup(self, keys: Keys, version: int = -1) -> Array:
        return self.rows(hashed(keys), version).reshape(*keys.shape, self.spec.dim)

    def sums(self, by_rank: Sequence[Given]) -> dict[int, Array]:
        """Return the summed gradient of each hash, in ascending order of hashes.

        A rank's repeated keys are added in batch order. The ranks' sums are then added with `tree_sum`.
        """
        own: list[dict[int, Array]] = [{} for _ in by_rank]
        for sums, given in zip(own, by_rank, strict=True):
            for hash_, gradient in () if given is None else zip(hashed(given[0]).tolist(), given[1], strict=True):
                if self.bucket_of(hash_) in self.buckets:
                    sums[hash_] = sums[hash_] + gradient if hash_ in sums else gradient
        totals = {hash_: tree_sum([sums.get(hash_) for sums in own]) for hash_ in sorted(set().union(*own))}
        return {hash_: total for hash_, total in totals.items() if total is not None}

    def step(self, by_rank: Sequence[Given], divisor: float = 1.0, rate: float | None = None) -> None:
        """Add a version. If no rank pushes anything, the rows neither change nor get closer to expiry."""
        spec, step, rows = self.spec, self._updates, dict(self.versions[-1])
        if any(given is not None for given in by_rank):
            rule = rule_of(spec.optimizer, self._updates, divisor, rate)
            self._updates += 1
            occurrences = Counter(one for given in by_rank if given is not None for one in hashed(given[0]).tolist())
            for hash_, total in self.sums(by_rank).items():
                row = rows[hash_][0] if hash_ in rows else self._admitted(hash_, occurrences[hash_], rows)
                if row is not None:
                    rows[hash_] = updated(rule, row[None], total[None])[0], step
            for hash_, (_, last) in list(rows.items()):
                if spec.expire_after_steps and step - last >= spec.expire_after_steps:
                    del rows[hash_]
                    self.counts["rows evicted"] += 1
        elif spec.expire_after_steps and rows:
            self.counts["steps in which no row aged"] += 1
        self.versions.append(rows)

    def _admitted(self, hash_: int, occurrences: int, rows: dict[int, tuple[Array, int]]) -> Array | None:
        spec = self.spec
        self._occurrences[hash_] += occurrences
        if self._occurrences[hash_] < spec.admit_after:
            self.counts["keys filtered"] += 1
            return None
        del self._occurrences[hash_]
        if sum(self.bucket_of(other) == self.bucket_of(hash_) for other in rows) >= spec.bucket_rows:
            if not spec.drops:
                raise Violated(f"table {spec.name!r} applied a step whose keys do not fit (T14 full-tables)")
            self.counts["keys rejected by a full table"] += 1
            return None
        row = np.zeros(spec.width, np.float32)
        row[: spec.dim] = initial_rows(spec, np.array([hash_], HASH))[0]
        return row
