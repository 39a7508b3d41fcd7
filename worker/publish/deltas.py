"""Computes and applies deltas: the bit-exact differences between two versions of the same tensors (P5 exact-deltas).

Versions are compared in 2-byte words, the size of a bfloat16 or float16. A small optimizer step changes few words, and
most of those words change by only 1. A delta has four sections:

1. A header of three little-endian 8-byte counts: changed words, long differences, and bytes in section 4.
2. The long differences, 2 bytes each. These are the differences that do not fit into section 3.
3. One signed byte per changed word, with its difference modulo 2**16. The value -128 means "use the next long
   difference".
4. For each changed word, the number of unchanged words since the previous change. Each number is stored as bytes that
   add up to it. All of these bytes are 255, except the last.

For example, word 2 grows by 1 and word 303 grows by 500. The header is (2, 1, 3), section 2 is [500],
section 3 is [1, -128], and section 4 is [2, 255, 45].
"""

from __future__ import annotations

import struct
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from paramserver.errors import ProtocolError
from paramserver.numerics.types import FLOAT, Flat

Words: TypeAlias = npt.NDArray[np.uint16]

_WORD = np.dtype("<u2")
WORD_BYTES = _WORD.itemsize
_HEAD = struct.Struct("<QQQ")
_LONG = -128
_MORE = 255
_PIECE = 1 << 19
"""The number of words that are compared and copied at a time. The pieces are this large because two threads may build a
delta together. With smaller pieces, the threads would mostly wait for the GIL.
"""
WORTH = 0.6
"""A delta is sent only if it is smaller than this fraction of the full version."""


class DeltaBuilder:
    """Overwrites the previous version with a new one and records the differences.

    It does both in one pass over small pieces, so that each piece is still in the CPU cache.
    """

    def __init__(self, flat: Flat) -> None:
        self._raw = flat.view(np.uint8)
        self._words = flat.view(_WORD)
        self._place_type = np.int32 if self._words.size < 2**31 else np.int64
        self._changed: list[npt.NDArray[np.signedinteger]] = []
        self._differences: list[Words] = []
        self._left = self._most = int(WORTH * flat.nbytes) // 2
        """How many more words may differ before the delta is certain to be too large."""

    def put(self, start: int, new: npt.NDArray[np.uint8]) -> None:
        """Write `new` at byte offset `start`. Successive calls must use ascending offsets."""
        if start % _WORD.itemsize or new.size % _WORD.itemsize:
            self._put_odd(start, new)
            return
        first, words = start // _WORD.itemsize, new.view(_WORD)
        for at in range(0, words.size, _PIECE):
            piece = words[at : at + _PIECE]
            place = self._words[first + at : first + at + piece.size]
            if self._left >= 0:
                self._note(first + at, place, piece)
            np.copyto(place, piece)

    def _put_odd(self, start: int, new: npt.NDArray[np.uint8]) -> None:
        """Write bytes whose start or end is in the middle of a word."""
        first, end = start // _WORD.itemsize, -(-(start + new.size) // _WORD.itemsize)
        before = self._words[first:end].copy()
        self._raw[start : start + new.size] = new
        self._note(first, before, self._words[first:end])

    def _note(self, first: int, old: Words, new: Words) -> None:
        places = _true_places(old != new)
        if places.size:
            self._left -= places.size
            self._differences.append(new.take(places) - old.take(places))
            self._changed.append((places + first).astype(self._place_type))

    def go_on(self, later: DeltaBuilder) -> None:
        """Append the differences from another builder that worked on a later range of the same memory."""
        self._changed += later._changed
        self._differences += later._differences
        self._left += later._left - self._most

    def delta(self) -> tuple[Flat, int] | None:
        """Return the delta as a zero-padded float32 array, and its size in bytes. Return None if it is too large."""
        if self._left < 0:
            return None
        changed = np.concatenate([np.full(1, -1, self._place_type), *self._changed])
        differences = np.concatenate([np.empty(0, _WORD), *self._differences])
        gaps, changed = np.diff(changed), changed[1:]
        # A word can span the end of one tensor and the start of the next. If both tensors changed that word, it was
        # recorded twice, so add up its two differences.
        if changed.size and gaps.min() < 1:
            changed, place = np.unique(changed, return_inverse=True)
            summed = np.zeros(changed.size, _WORD)
            np.add.at(summed, place, differences)
            differences, gaps = summed, np.diff(changed, prepend=-1)
        gaps -= 1
        short = differences.view(np.int16).astype(np.int8)
        long = (short != differences.view(np.int16)) | (short == _LONG)
        short[long] = _LONG
        far = np.flatnonzero(gaps >= _MORE)
        more = np.repeat(far, gaps[far] // _MORE)
        gaps[far] %= _MORE
        places = np.insert(gaps.astype(np.uint8), more, _MORE)
        parts = (differences[long].view(np.uint8), short.view(np.uint8), places)
        size = _HEAD.size + sum(part.size for part in parts)
        if size >= WORTH * self._raw.size:
            return None
        flat = np.zeros(-(-size // FLOAT.itemsize), FLOAT)
        head = np.frombuffer(_HEAD.pack(changed.size, np.count_nonzero(long), places.size), np.uint8)
        np.concatenate([head, *parts], out=flat.view(np.uint8)[:size])
        return flat, size


class Delta:
    """A decoded delta that can be applied to a version."""

    def __init__(self, delta: npt.NDArray[np.uint8]) -> None:
        """Decode the bytes of a delta. Raises ProtocolError."""
        count, longs, length = _HEAD.unpack_from(delta.data) if delta.size >= _HEAD.size else (0, 0, -1)
        at = _HEAD.size + longs * _WORD.itemsize
        if length < 0 or at + count + length != delta.size:
            raise ProtocolError("invalid delta: its header does not match its size")
        gaps, short = delta[at + count :], delta[at : at + count].view(np.int8)
        long = short == _LONG
        self.places = _places(gaps)
        """The indexes of the changed words."""
        if self.places.size != count or np.count_nonzero(long) != longs:
            raise ProtocolError("invalid delta: the numbers of positions and differences do not match")
        self._differences = short.astype(np.int16).view(_WORD)
        if longs:
            self._differences[long] = delta[_HEAD.size : at].view(_WORD)

    def apply(self, to: Flat) -> None:
        """Update the base version in `to` in place. If this raises ProtocolError, `to` is unchanged."""
        words = to.view(_WORD)
        if self.places.size and self.places[-1] >= words.size:
            raise ProtocolError("invalid delta: a position is beyond the end of the version")
        np.add.at(words, self.places, self._differences)  # This visits each word once, whereas += would visit it twice.


def _true_places(flags: npt.NDArray[np.bool_]) -> npt.NDArray[np.intp]:
    """Return `np.flatnonzero(flags)`, but faster for sparse flags, by first skipping groups of eight false values."""
    if flags.size % 8:
        return np.flatnonzero(flags)
    groups = flags.view(np.uint64)
    kept = np.flatnonzero(groups != 0)
    within = np.flatnonzero(groups.take(kept).view(np.bool_))
    return (kept.take(within >> 3) << 3) + (within & 7)


def _places(gaps: npt.NDArray[np.uint8]) -> npt.NDArray[np.int64]:
    """Decode the last section of a delta into word indexes. Raises ProtocolError."""
    if gaps.size and gaps[-1] == _MORE:
        raise ProtocolError("invalid delta: its last position is truncated")
    more = np.flatnonzero(gaps == _MORE)
    steps = (np.delete(gaps, more) + 1).astype(np.int64)
    np.add.at(steps, more - np.arange(more.size), _MORE)
    steps[:1] -= 1
    return np.cumsum(steps, out=steps)
