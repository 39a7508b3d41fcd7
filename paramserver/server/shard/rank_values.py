"""The small values of a model's ranks: gathers (S18 gathers-are-final) and tracked state (S17 tracked-state).

`RankValues` is immutable, and each command makes a new one. Old values are dropped when new ones arrive, so the last
ones of a finished job remain.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Self

from paramserver.consensus.core.dataclass import dataclass
from paramserver.server.shard.step_state import Pin
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.records import GATHER_BYTES_MAX, KEY_BYTES_MAX, STATE_BYTES_MAX, Record

GATHER_STEPS_KEPT = 2
"""A restarted rank repeats the step before the model's lowest version, and this block may be one version ahead."""
GATHERS_MAX = 4096
GATHERS_BYTES_MAX = 64 << 20
"""Both limits are per model, over all steps that are kept."""
RECORDS_KEPT = 2
"""Per key and rank, in addition to the one that a pinned version needs."""
KEYS_MAX = 8


class ValuesRejected(Exception):
    """A value is beyond a limit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AddGathered:
    """One rank's value for a gather. `position`: the steps that it had pushed. `absent`: the ranks, as a bit mask, that
    have restarted past this gather."""

    model: int
    generation: int
    rank: int
    lease_epoch: int
    position: int
    key: str
    value: bytes
    absent: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class PutState:
    """The state with which a rank begins `step`."""

    model: int
    generation: int
    rank: int
    lease_epoch: int
    step: int
    key: str
    value: bytes


@dataclass(frozen=True, slots=True)
class Gathered:
    """`values`: by rank. Once it is complete it never changes."""

    position: int
    key: str
    values: Mapping[int, bytes]
    complete: bool = False

    @property
    def ranks(self) -> int:
        return sum(1 << rank for rank in self.values)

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
        return cls(message.position, message.key, values, message.complete)


@dataclass(frozen=True, slots=True)
class RankValues:
    gathered: Mapping[tuple[int, str], Gathered]
    """By position and key."""
    records: tuple[Record, ...]

    @property
    def nbytes(self) -> int:
        return _gathered_bytes(self.gathered) + sum(len(record.value) for record in self.records)

    def with_gathered(self, command: AddGathered, members: int, version: int) -> RankValues:
        """`members`: the ranks of the view, as a bit mask. `version`: of the first block. Raises ValuesRejected."""
        _check_size(command, GATHER_BYTES_MAX)
        name = command.position, command.key
        gather = self.gathered.get(name) or Gathered(*name, {})
        if gather.complete:
            return self
        # The first value of a rank counts: other ranks cannot tell whether it was restarted since.
        gather = replace(gather, values={command.rank: command.value, **gather.values})
        gather = replace(gather, complete=not members & ~(gather.ranks | command.absent))
        kept = {key: one for key, one in self.gathered.items() if one.position + GATHER_STEPS_KEPT >= version}
        kept[name] = gather
        if len(kept) > GATHERS_MAX or _gathered_bytes(kept) > GATHERS_BYTES_MAX:
            limit = f"{GATHERS_MAX} gathers or {GATHERS_BYTES_MAX >> 20} MiB"
            raise ValuesRejected(f"more than {limit} within {GATHER_STEPS_KEPT + 1} steps")
        return replace(self, gathered=kept)

    def with_state(self, command: PutState, pin: Pin | None, clocks: tuple[int, ...] = ()) -> RankValues:
        """`clocks`: of the pinned first block of an asynchronous model. Raises ValuesRejected."""
        _check_size(command, STATE_BYTES_MAX)
        if len({command.key, *(record.key for record in self.records)}) > KEYS_MAX:
            raise ValuesRejected(f"more than {KEYS_MAX} kinds of state")
        owner = command.key, command.rank
        own = {record.step: record for record in self.records if (record.key, record.rank) == owner}
        own[command.step] = Record(*owner, command.step, command.value)
        steps = sorted(own)
        pinned = [step for step in steps if pin is not None and step <= pin.step][-1:]
        if clocks:  # other blocks may be one step behind the first
            pinned = [step for step in steps if step <= clocks[command.rank]][-2:]
        others = (record for record in self.records if (record.key, record.rank) != owner)
        return replace(self, records=(*others, *(own[step] for step in sorted({*pinned, *steps[-RECORDS_KEPT:]}))))

    def newest(self, step: int) -> dict[tuple[str, int], Record]:
        """For each key and rank, the newest record up to `step`."""
        return {(record.key, record.rank): record for record in self.records if record.step <= step}


NO_VALUES = RankValues({}, ())


def order_of(position: int, key: str) -> tuple[int, int]:
    """Where a gather is in the training loop: its position, then the step with which `Model.gather` begins the key."""
    step = key[:KEY_BYTES_MAX].partition("/")[0]
    return position, int(step) if step.isdecimal() else 0


def _check_size(command: AddGathered | PutState, limit: int) -> None:
    if len(command.value) > limit or len(command.key.encode()) > KEY_BYTES_MAX:
        sizes = f"a value of {len(command.value)} bytes with a key of {len(command.key.encode())} bytes"
        raise ValuesRejected(f"{sizes}; the limits are {limit} and {KEY_BYTES_MAX}")


def _gathered_bytes(gathered: Mapping[tuple[int, str], Gathered]) -> int:
    return sum(sum(map(len, one.values.values())) for one in gathered.values())
