"""Stores the small values that a model's ranks replicate in addition to their gradients.

A gather collects one value from every rank, and never changes once it is complete (S18 gathers-are-final). Tracked
state is the state that a rank saves per step, so that it can resume after a restart (S17 tracked-state).

`RankValues` is immutable, and each command creates a new instance. Old values are dropped only when new values arrive,
so the last values of a finished job remain.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import field, replace
from typing import Self

from paramserver.consensus.core.dataclass import dataclass
from paramserver.server.shard.machine.masks import WORD_BITS, mask_of
from paramserver.server.shard.machine.step_state import Pin
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import mask_bytes
from paramserver.wire.record_parts import PART_KEYS
from paramserver.wire.records import GATHER_BYTES_MAX, KEY_BYTES_MAX, STATE_BYTES_MAX, Record

GATHER_STEPS_KEPT = 2
"""The number of past steps whose gathers are kept, counted back from the version of the model's first block. A
restarted rank may need the gathers of two steps ago. For example, the first block may be at version 8 while the slowest
block is still at version 7. A restarted rank repeats the step before the slowest block's version, which is step 6.
"""
GATHERS_MAX = 4096
GATHERS_BYTES_MAX = 64 << 20
"""GATHERS_MAX and GATHERS_BYTES_MAX apply per model, across all steps that are kept."""
GATHER_RESPONSE_BYTES_MAX = 64 * GATHER_BYTES_MAX
"""The limit on the total size of a gather's values, which are sent in one message. If a model has more than 64 ranks,
the limit per value is therefore lower than GATHER_BYTES_MAX.
"""
RECORDS_KEPT = 2
"""The number of records kept per key and rank, in addition to those of a version that is pinned for a checkpoint."""
KEYS_MAX = 8


class ValuesRejected(Exception):
    """A value exceeds a limit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AddGathered:
    """Adds one rank's value to a gather.

    `position` is the number of steps that the rank had pushed. `absent` is a bit mask of the ranks that will never join
    this gather, because they restarted and resumed at a later point in the training loop. `absent` holds only ranks 0
    to 63, and `absent_above` holds the higher ranks in little-endian order.
    """

    model: int
    generation: int
    rank: int
    lease_epoch: int
    position: int
    key: str
    value: bytes
    absent: int = 0
    absent_above: bytes = b""

    @property
    def absent_ranks(self) -> int:
        return self.absent | int.from_bytes(self.absent_above, "little") << WORD_BITS

    def with_absent(self, ranks: int) -> Self:
        return replace(self, absent=ranks % (1 << WORD_BITS), absent_above=mask_bytes(ranks >> WORD_BITS))


@dataclass(frozen=True, slots=True, kw_only=True)
class PutState:
    """Stores the state with which a rank begins `step`."""

    model: int
    generation: int
    rank: int
    lease_epoch: int
    step: int
    key: str
    value: bytes


@dataclass(frozen=True, slots=True)
class GatherState:
    """One gather. `values` maps each rank to its value, and `ranks` is a bit mask of those ranks."""

    position: int
    key: str
    values: Mapping[int, bytes]
    complete: bool = False
    ranks: int = 0
    nbytes: int = 0

    def with_value(self, rank: int, value: bytes) -> Self:
        """Return a copy with the rank's value added.

        If the rank already has a value, the new value is ignored. A rank may send a different value after a restart,
        and the other ranks cannot tell whether it has restarted. Its first value is therefore final.
        """
        if rank in self.values:
            return self
        values = {**self.values, rank: value}
        return replace(self, values=values, ranks=self.ranks | 1 << rank, nbytes=self.nbytes + len(value))

    @property
    def order(self) -> tuple[int, int]:
        return order_of(self.position, self.key)

    def to_proto(self) -> pb.Gathered:
        ranks = sorted(self.values)
        values = [self.values[rank] for rank in ranks]
        return pb.Gathered(position=self.position, key=self.key, ranks=ranks, values=values, complete=self.complete)

    @classmethod
    def from_proto(cls, message: pb.Gathered) -> Self:
        values = dict(zip(message.ranks, message.values, strict=True))
        return cls(
            message.position, message.key, values, message.complete, mask_of(values), sum(map(len, message.values))
        )


@dataclass(frozen=True, slots=True)
class RankValues:
    gathered: Mapping[tuple[int, str], GatherState]
    """The gathers, by (position, key)."""
    tracked: Mapping[str, Mapping[int, tuple[Record, ...]]] = field(default_factory=dict)
    """The records of tracked state, by key and then by rank, in ascending order of steps."""
    tracked_bytes: int = 0
    nbytes: int = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "nbytes", _gathered_bytes(self.gathered) + self.tracked_bytes)

    @classmethod
    def of(cls, gathered: Iterable[GatherState], records: Iterable[Record]) -> Self:
        """Build an instance. The records of each key and rank must be in ascending order of steps."""
        tracked: dict[str, dict[int, tuple[Record, ...]]] = {}
        size = 0
        for record in records:
            ranks = tracked.setdefault(record.key, {})
            ranks[record.rank] = (*ranks.get(record.rank, ()), record)
            size += len(record.value)
        return cls({(one.position, one.key): one for one in gathered}, tracked, size)

    @property
    def records(self) -> tuple[Record, ...]:
        return tuple(record for ranks in self.tracked.values() for own in ranks.values() for record in own)

    def with_gathered(self, command: AddGathered, members: int, version: int) -> RankValues:
        """Return a copy with one value added to a gather. Raises `ValuesRejected`.

        `members` is a bit mask of the model's current ranks. `version` is the version of the model's first block.
        """
        _check_size(command, min(GATHER_BYTES_MAX, GATHER_RESPONSE_BYTES_MAX // max(1, members.bit_count())))
        name = command.position, command.key
        gather = self.gathered.get(name) or GatherState(*name, {})
        if gather.complete:
            return self
        gather = gather.with_value(command.rank, command.value)
        gather = replace(gather, complete=not members & ~(gather.ranks | command.absent_ranks))
        kept = {key: one for key, one in self.gathered.items() if one.position + GATHER_STEPS_KEPT >= version}
        kept[name] = gather
        if len(kept) > GATHERS_MAX or _gathered_bytes(kept) > GATHERS_BYTES_MAX:
            limit = f"{GATHERS_MAX} gathers or {GATHERS_BYTES_MAX >> 20} MiB"
            raise ValuesRejected(f"more than {limit} within {GATHER_STEPS_KEPT + 1} steps")
        return replace(self, gathered=kept)

    def with_state(self, command: PutState, pin: Pin | None, clocks: tuple[int, ...] = ()) -> RankValues:
        """Return a copy with one record of tracked state added. Raises `ValuesRejected`.

        `clocks` is given only if an asynchronous model has a pinned version. For each rank, it holds the number of
        pushes that this version of the model's first block contains.
        """
        _check_size(command, STATE_BYTES_MAX)
        if not self.has_room_for(command.key):
            raise ValuesRejected(f"more than {KEYS_MAX} kinds of state")
        ranks = self.tracked.get(command.key, {})
        before = ranks.get(command.rank, ())
        own = {record.step: record for record in before}
        own[command.step] = Record(command.key, command.rank, command.step, command.value)
        steps = sorted(own)
        pinned = [step for step in steps if pin is not None and step <= pin.step][-1:]
        if clocks:  # Keep two records, because other blocks may be one step behind the first block.
            pinned = [step for step in steps if step <= clocks[command.rank]][-2:]
        kept = tuple(own[step] for step in sorted({*pinned, *steps[-RECORDS_KEPT:]}))
        size = self.tracked_bytes + sum(len(one.value) for one in kept) - sum(len(one.value) for one in before)
        return replace(self, tracked={**self.tracked, command.key: {**ranks, command.rank: kept}}, tracked_bytes=size)

    def has_room_for(self, key: str) -> bool:
        return key in self.tracked or len({key, *self.tracked}.difference(PART_KEYS)) <= KEYS_MAX

    def newest(self, key: str, rank: int, step: int) -> Record | None:
        """Return the newest record of this key and rank whose step is at most `step`."""
        return next((one for one in reversed(self.tracked.get(key, {}).get(rank, ())) if one.step <= step), None)

    def index(self, step: int) -> list[Record]:
        """Return the `newest` record of every key and rank, with empty values."""
        found = (self.newest(key, rank, step) for key, ranks in self.tracked.items() for rank in ranks)
        return [replace(one, value=b"") for one in found if one is not None]


def order_of(position: int, key: str) -> tuple[int, int]:
    """Return the sort key that orders gathers as they occur in the training loop.

    The sort key is (position, step number). `Model.gather` puts the step number at the start of `key`.
    """
    step = key[:KEY_BYTES_MAX].partition("/")[0]
    return position, int(step) if step.isdecimal() else 0


def _check_size(command: AddGathered | PutState, limit: int) -> None:
    if len(command.value) > limit or len(command.key.encode()) > KEY_BYTES_MAX:
        sizes = f"a value of {len(command.value)} bytes with a key of {len(command.key.encode())} bytes"
        raise ValuesRejected(f"{sizes}; the limits are {limit} and {KEY_BYTES_MAX}")


def _gathered_bytes(gathered: Mapping[tuple[int, str], GatherState]) -> int:
    return sum(one.nbytes for one in gathered.values())


NO_VALUES = RankValues({})
