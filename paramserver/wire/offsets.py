"""The offsets that `Model.stream` stores as the position of each push (S28 partitions).

A rank's position never lowers an offset, and drops only a file whose offset is in a ledger (`KnownFile`). The
offset of a partition is therefore the highest one in any position or ledger, whichever ranks have read it.
`paramserver model show` and the metrics report the partitions that the positions have.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from paramserver.wire.records import POSITION_KEY, Record

OFFSETS_KEY = "offsets"
"""The key of the record that keeps the offsets of all earlier ranks when a model gets another number of ranks."""
_LENGTH_BYTES = 4

Partition: TypeAlias = int | str
Offsets: TypeAlias = Mapping[Partition, int]
Mark: TypeAlias = tuple[int, str]
"""An offset, and a digest of the data there. A source checks it before it continues a partition."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """How far one or more ranks have read a stream."""

    source: str = ""
    """The name of the source. Positions that a script wrote itself have none."""
    offsets: Offsets = field(default_factory=dict)
    """The offset of the next event of each partition."""
    ends: Offsets = field(default_factory=dict)
    """Where each partition ended when it was last read."""
    skipped: int = 0
    """The number of batches that were skipped so far."""
    starts: Offsets = field(default_factory=dict)
    """Where the batch of this push starts, in each partition that it advances."""
    events: int | None = None
    """The number of events that this push trains on, which is 0 if it skips its batch."""
    kind: str = ""
    """The kind of the source. Positions of format 1, which release 0.12.0 wrote, lack this and the following fields."""
    identity: str = ""
    """What distinguishes the source from others of its kind and name, such as a topic's ID, if that is known."""
    marks: Mapping[Partition, Mark] = field(default_factory=dict)
    ranks: int = 0
    """The number of ranks that the model had."""
    follows: bool = False
    """Whether the loop waits for new events forever, so that a rank without a worker is a failure. Stored if true."""

    def as_position(self) -> dict[str, Any]:
        added = {"kind": self.kind, "identity": self.identity, "marks": dict(self.marks), "ranks": self.ranks}
        return {
            "stream": self.source,
            "offsets": dict(self.offsets),
            "ends": dict(self.ends),
            "skipped": self.skipped,
            "starts": dict(self.starts),
            "events": self.events,
            **(added if self.kind else {}),
            **({"follows": True} if self.follows else {}),
        }

    def lag(self, partition: Partition) -> int:
        return max(0, self.ends.get(partition, 0) - self.offsets[partition])


_FORMATS = [one.as_position().keys() for one in (Progress(), Progress(kind="any"), Progress(kind="any", follows=True))]


def owner(partition: Partition, ranks: int) -> int:
    """Return the rank that reads a partition. All releases must agree on this."""
    return (zlib.crc32(partition.encode(errors="surrogateescape")) if isinstance(partition, str) else partition) % ranks


def progress_in(position: object) -> Progress | None:
    """Interpret a position of `Model.stream`, or a script's dictionary of offsets by partition number."""
    if not isinstance(position, dict) or not position:
        return None
    if all(type(key) is int and _is_count(value) for key, value in position.items()):
        return Progress(offsets=position)
    if position.keys() not in _FORMATS:
        return None
    fields = {key: value for key, value in position.items() if key != "stream"}
    are_texts = all(isinstance(position.get(key, ""), str) for key in ("stream", "kind", "identity"))
    well_typed = are_texts and _is_count(position["skipped"]) and _are_marks(position.get("marks", {}))
    if not well_typed or not all(_are_offsets(position[key]) for key in ("offsets", "ends", "starts")):
        return None
    return Progress(source=position["stream"], **fields)


def _are_offsets(value: object) -> bool:
    return isinstance(value, dict) and all(map(_is_count, value.values()))


def _are_marks(value: object) -> bool:
    return isinstance(value, dict) and all(
        type(one) is tuple and [*map(type, one)] == [int, str] for one in value.values()
    )


def _is_count(value: object) -> bool:
    return type(value) is int and 0 <= value < 2**63


def before_and_after(record: Record) -> tuple[Progress | None, Progress | None]:
    """Return a rank's progress before and after the push of `record.step`."""
    try:
        before, after = _loads(record.value)
        return progress_in(before and _loads(before)), progress_in(after and _loads(after))
    except ValueError, TypeError, RecursionError:  # The servers store any bytes that a client sends.
        return None, None


def applied_in(record: Record, steps: Sequence[int]) -> Progress | None:
    """Return the progress of a record's rank, given the number of complete pushes of each rank."""
    before, after = before_and_after(record)
    return after if after is not None and record.step < steps[record.rank] else before


def total(records: Iterable[Record], steps: Sequence[int]) -> Progress:
    """Return the progress of a model. `records` has the newest record of each key and rank."""
    return merged(applied_in(one, steps) for one in records if one.key in (POSITION_KEY, OFFSETS_KEY))


def claimed(records: Iterable[Record]) -> Progress:
    """Return the offsets from which new batches start.

    They include interrupted batches, because the rank that began such a batch completes it, even if a change of the
    number of ranks has given the partition to another rank.
    """
    return merged(positions_in(records))


def positions_in(records: Iterable[Record]) -> list[Progress]:
    pairs = (before_and_after(one) for one in records if one.key in (POSITION_KEY, OFFSETS_KEY))
    return [one for pair in pairs for one in pair if one is not None]


def merged(parts: Iterable[Progress | None]) -> Progress:
    known = [one for one in parts if one is not None]
    marks = sorted((pair for one in known for pair in one.marks.items()), key=lambda pair: pair[1])
    return Progress(
        kind=max((one.kind for one in known), default=""),
        identity=max((one.identity for one in known), default=""),
        marks=dict(marks),
        follows=any(one.follows for one in known),
        source=max((one.source for one in known), default=""),
        offsets=highest(one.offsets for one in known),
        ends=highest(one.ends for one in known),
        skipped=sum(one.skipped for one in known),
    )


def highest(parts: Iterable[Offsets]) -> dict[Partition, int]:
    found: dict[Partition, int] = {}
    for offsets in parts:
        for partition, offset in offsets.items():
            found[partition] = max(offset, found.get(partition, 0))
    return found


def in_order(partitions: Iterable[Partition]) -> list[Partition]:
    return sorted(partitions, key=lambda partition: (isinstance(partition, str), partition))


def _loads(data: bytes) -> Any:
    """Decode the few types of `worker/plain_data.py` that offsets use. The servers cannot import that module."""
    end = _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES], "little")

    def decoded(item: Any) -> Any:
        match item:
            case ["bytes", [start, size]]:
                return data[end + start : end + start + size]
            case ["tuple", *items]:
                return tuple(map(decoded, items))
            case ["dict" | "ordered" | "counter", *items]:
                return dict(zip(map(decoded, items[::2]), map(decoded, items[1::2]), strict=True))
        return item

    return decoded(json.loads(data[_LENGTH_BYTES:end]))
