"""Defines `TableSpec`, which describes an embedding table and divides its keys among the Raft groups.

The top bits of a key's hash select its *bucket*. Each Raft group stores a range of buckets, called its *part* of the
table. For example, 8 buckets in 3 parts are divided as 0-2, 3-5 and 6-7.

The row limit is enforced per bucket, so the number of groups does not affect which keys get a row.

With `admit_after`, a key gets a row only after it has occurred several times. An *admission filter* counts the
occurrences until then.
"""

from __future__ import annotations

import json
import math
import numbers
from collections.abc import Iterator
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from typing import Any, NamedTuple

import xxhash

from paramserver.common.errors import Problem
from paramserver.common.listing import either
from paramserver.common.names import name_problems
from paramserver.numerics.tables.optimizers import ROW_OPTIMIZERS, Ftrl, RowOptimizer, row_optimizer, slot_columns
from paramserver.numerics.types import float32

DIM_MAX = 16_384
ROWS_MAX = 1 << 30
"""The upper limit of `max_rows`. Row numbers must fit in 32-bit integers."""
BUCKETS_MAX = 256
BUCKET_ROWS_MIN = 16_384
"""The minimum number of rows per bucket when the number of buckets is chosen automatically.

`TableSpec.bucket_rows` adds a safety margin to each bucket. With this many rows, the margin is below 5%.
"""
ADMIT_AFTER_MAX = 255
"""The upper limit of `admit_after`. Occurrences are counted in one byte."""
EXPIRE_AFTER_MAX = 1 << 48
SHIFT_MAX = 255
RAISE, DROP = "raise", "drop"
"""The values of `when_full`."""
SEED_MAX = (1 << 64) - 1
COUNTERS_PER_BLOCK = 64
"""The admission filter is divided into blocks of this many bytes. Each key is counted within a single block."""


MEMBER_BITS = 32
"""In a shared table, key k of member i is stored as `(i << MEMBER_BITS) + k`."""


class Member(NamedTuple):
    """One of the user's tables in a stored table. Its key k starts as key `origin + k` of a table with this seed."""

    name: str
    max_rows: int
    init_scale: float
    seed: int
    origin: int = 0
    behind: int = 0
    """How many of the stored table's updates came before this member's first one."""


@dataclass(frozen=True)
class TableSpec:
    """An immutable description of an embedding table. `paramserver.table` creates one and explains the fields."""

    dim: int
    optimizer: RowOptimizer
    max_rows: int
    admit_after: int = 1
    expire_after_steps: int = 0
    """The number of steps after which a row that is not updated expires, or 0 if rows never expire."""
    init_scale: float = float32(0.01)
    seed: int | None = None
    """The seed of the initial rows. If it is None, `named` derives it from the table's name."""
    buckets: int = 1
    name: str = "unnamed"
    shift: int = field(default=0, compare=False, repr=False)
    """The index of the part that stores bucket 0. The servers choose it, and it does not affect any result."""
    members: tuple[Member, ...] = field(default=(), repr=False)
    """The tables that share this table's storage (T6 shared-tables). A single member only defines initial values."""
    when_full: str = RAISE
    """Whether a step whose new keys do not fit fails, or drops their gradients (T14 full-tables)."""

    @property
    def drops(self) -> bool:
        return self.when_full == DROP

    @property
    def shared(self) -> bool:
        """Whether several tables share this table's storage."""
        return len(self.members) > 1

    @cached_property
    def separate(self) -> tuple[TableSpec, ...]:
        """Each member as a table of its own, or only this table if it is not shared."""
        if not self.shared:
            return (self,)
        return tuple(replace(self, name=one.name, max_rows=one.max_rows, members=(one,)) for one in self.members)

    @property
    def member(self) -> Member:
        """The name, limit and initial values of a table that is not shared."""
        own = self.members[0] if self.members else Member("", 0, self.init_scale, self.seed or 0)
        return own._replace(name=self.name, max_rows=self.max_rows)

    def named(self, name: str) -> TableSpec:
        """Return a copy of this spec with the given name. If the spec has no seed, derive one from the name."""
        derived = xxhash.xxh3_64_intdigest(name.encode(errors="replace"))
        return replace(self, name=name, seed=derived if self.seed is None else self.seed)

    def validate(self, where: str = "table") -> list[Problem]:
        """Return the invalid fields, with `where` as the prefix of their names. It never raises."""
        return [replace(problem, field=f"{where}.{problem.field}") for problem in self._problems()]

    def _problems(self) -> Iterator[Problem]:
        yield from name_problems("name", self.name)
        for name, value, least, most in (
            ("dim", self.dim, 1, DIM_MAX),
            ("max_rows", self.max_rows, 1, ROWS_MAX),
            ("admit_after", self.admit_after, 1, ADMIT_AFTER_MAX),
            ("expire_after_steps", self.expire_after_steps, 0, EXPIRE_AFTER_MAX),
            ("shift", self.shift, 0, SHIFT_MAX),
            ("seed", 0 if self.seed is None else self.seed, 0, SEED_MAX),
        ):
            if type(value) is not int or not least <= value <= most:
                yield Problem(name, f"an integer from {least} to {most:,}", repr(value))
        if type(self.buckets) is not int or not 1 <= self.buckets <= BUCKETS_MAX or self.buckets.bit_count() != 1:
            yield Problem("buckets", f"a power of two from 1 to {BUCKETS_MAX}", repr(self.buckets))
        if type(self.init_scale) is not float or not 0.0 <= float32(self.init_scale) < math.inf:
            yield Problem("init_scale", "a finite number >= 0", repr(self.init_scale))
        if type(self.when_full) is not str or self.when_full not in (RAISE, DROP):
            yield Problem("when_full", f"{RAISE!r} or {DROP!r}", repr(self.when_full))
        for one in self.members:
            own = TableSpec(1, self.optimizer, one.max_rows, init_scale=one.init_scale, seed=one.seed, name=one.name)
            yield from own.validate("members")
            if one.seed is None or not all(type(n) is int and 0 <= n < 1 << 62 for n in (one.origin, one.behind)):
                yield Problem("members", "a seed and an origin", repr(one))
        if type(self.optimizer) in ROW_OPTIMIZERS.values():
            yield from self.optimizer.validate()
        else:
            expected = f"{either(f'{kind}()' for kind in ROW_OPTIMIZERS)} of paramserver"
            yield Problem("optimizer", expected, type(self.optimizer).__name__)

    def to_json(self) -> str:
        """Return the text that `from_json` reads. Equal specs give equal text."""
        found = {one.name: getattr(self, one.name) for one in fields(self) if one.compare or self.shift}
        found["members"] = [one if one.behind else one[:-1] for one in self.members]
        if not self.members:
            del found["members"]
        if not self.drops:  # Older releases reject a key that they do not know.
            del found["when_full"]
        found["optimizer"] = {"kind": self.optimizer.kind, **self.optimizer.numbers()}
        return json.dumps(found, sort_keys=True, separators=(",", ":"))

    @classmethod
    def from_json(cls, text: str) -> TableSpec:
        """Return the spec that `to_json` wrote.

        Raises:
            ValueError: The text does not describe a valid table.
        """
        try:
            found = json.loads(text)
            optimizer = dict(found.pop("optimizer"))
            found["members"] = tuple(Member(*one) for one in found.get("members", ()))
            spec = cls(optimizer=row_optimizer(optimizer.pop("kind"), optimizer), **found)
            problems = spec.validate()
        except (AttributeError, KeyError, OverflowError, RecursionError, TypeError) as error:
            raise ValueError(f"not the description of a table: {error}") from None
        if problems:
            raise ValueError("; ".join(map(str, problems)))
        return spec

    @cached_property
    def width(self) -> int:
        """The number of float32 values in a stored row, which holds the weights and then the optimizer state."""
        return max((columns.stop for columns in slot_columns(self.optimizer, self.dim).values()), default=self.dim)

    @cached_property
    def counted(self) -> bool:
        """Whether a key must occur several times before it gets a row."""
        return self.admit_after > 1

    @property
    def has_revised_rules(self) -> bool:
        """Whether the table uses FTRL, `admit_after` or expiry. Older servers implement these features differently."""
        return self.counted or bool(self.expire_after_steps) or isinstance(self.optimizer, Ftrl)

    @property
    def filter_blocks(self) -> int:
        """The total number of blocks in the admission filter."""
        return self.buckets * self.bucket_blocks

    @cached_property
    def bucket_rows(self) -> int:
        """The row limit of each bucket.

        Keys do not spread perfectly evenly, so the limit is an equal share of `max_rows` plus six standard deviations.
        """
        share = -(-self.max_rows // self.buckets)
        return min(self.max_rows, share + 6 * math.isqrt(share) + 12)

    @cached_property
    def bucket_blocks(self) -> int:
        """The number of blocks of the admission filter in each bucket."""
        return max(self.bucket_rows // 8, 1024 // self.buckets) if self.counted else 0

    def part(self, index: int, parts: int) -> range:
        """Return the buckets of part `index` out of `parts`.

        The range can be empty if there are more parts than buckets.
        """
        index = (index - self.shift) % parts
        return range(-(-self.buckets * index // parts), -(-self.buckets * (index + 1) // parts))

    def first_hash(self, bucket: int) -> int:
        """Return the lowest hash of a bucket. If `bucket` equals the number of buckets, return 2**64."""
        return (bucket << 64) // self.buckets

    def memory_bytes(self, buckets: range | None = None) -> int:
        """Return the memory that one replica needs when these buckets are full. The default is all buckets."""
        # In addition to its values, a row needs 8 bytes for its hash, 8 for the step of its last update, and 6 for 1.5
        # cells of the hash index. Expiry adds 5 bytes for the free list and the record of recent evictions.
        row = 4 * self.width + 8 + 8 + 6 + (5 if self.expire_after_steps else 0)
        bucket = self.bucket_rows * row + self.bucket_blocks * COUNTERS_PER_BLOCK
        return bucket * (self.buckets if buckets is None else len(buckets))


def described(
    dim: int,
    optimizer: RowOptimizer,
    *,
    max_rows: int,
    admit_after: int = 1,
    expire_after_steps: int | None = None,
    init_scale: float = 0.01,
    seed: int | None = None,
    buckets: int | None = None,
    when_full: str = RAISE,
) -> TableSpec:
    """Build a spec from the arguments of `paramserver.table`, without validating it."""
    max_rows = _integer(max_rows)
    if buckets is None:
        buckets = default_buckets(max_rows) if type(max_rows) is int else 1
    if isinstance(init_scale, numbers.Real) and not isinstance(init_scale, bool):
        init_scale = float32(float(init_scale))
    expiry = 0 if expire_after_steps is None else _integer(expire_after_steps)
    dim, admit_after, seed, buckets = map(_integer, (dim, admit_after, seed, buckets))
    return TableSpec(dim, optimizer, max_rows, admit_after, expiry, init_scale, seed, buckets, when_full=when_full)


def default_buckets(max_rows: int) -> int:
    """Return the largest power of two, from 1 to BUCKETS_MAX, that leaves at least BUCKET_ROWS_MIN rows per bucket."""
    return 1 << (min(max(max_rows // BUCKET_ROWS_MIN, 1), BUCKETS_MAX).bit_length() - 1)


def _integer(value: Any) -> Any:
    """Convert a NumPy integer or a float such as 1e7 to `int`.

    Return other values unchanged, for `validate` to report.
    """
    whole = isinstance(value, numbers.Integral) or (isinstance(value, float) and value.is_integer())
    return int(value) if whole and not isinstance(value, bool) else value
