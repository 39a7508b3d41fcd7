"""Divides a record of tracked state that is too large for one message, and joins it again (S17 tracked-state).

The parts are records of the same rank and step, under the keys `tracked+0`, `tracked+1` and so on. They are stored
first. The record's own key then gets a *head*, which has the number of parts and a digest of their contents.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import replace

from paramserver.common.checksum import digest
from paramserver.wire.records import LARGE_STATE_BYTES_MAX, PARTS_MAX, STATE_BYTES_MAX, TRACKED_KEY, Record

PART_KEYS = tuple(f"{TRACKED_KEY}+{at}" for at in range(PARTS_MAX))
_HEAD = struct.Struct("<4sI")
_MAGIC = b"\xff" * 4
"""No ordinary value begins like this, because its first four bytes are a length."""


def split(record: Record) -> tuple[Record, list[Record]]:
    """Return the head and the parts of a record. A record that needs no parts is its own head."""
    value = record.value
    if len(value) <= STATE_BYTES_MAX or not is_divisible(record):
        return record, []
    pieces = [value[at : at + STATE_BYTES_MAX] for at in range(0, len(value), STATE_BYTES_MAX)]
    head = replace(record, value=_HEAD.pack(_MAGIC, len(pieces)) + digest([value]))
    return head, [replace(record, key=key, value=piece) for key, piece in zip(PART_KEYS, pieces, strict=False)]


def is_divisible(record: Record) -> bool:
    """Return whether a record may be stored in parts."""
    return record.key.partition("/")[0] == TRACKED_KEY and len(record.value) <= LARGE_STATE_BYTES_MAX


def part_keys(head: Record) -> Sequence[str]:
    """Return the keys of a stored record's parts. An ordinary record has none."""
    is_head = is_divisible(head) and head.value.startswith(_MAGIC) and len(head.value) >= _HEAD.size
    return PART_KEYS[: _HEAD.unpack_from(head.value)[1]] if is_head else ()


def joined(head: Record, parts: Sequence[Record | None]) -> Record | None:
    """Return the complete record, or None if one of the parts that `part_keys` names is missing or was replaced."""
    if not parts:
        return head
    value = b"".join(one.value for one in parts if one is not None)
    return replace(head, value=value) if digest([value]) == head.value[_HEAD.size :] else None
