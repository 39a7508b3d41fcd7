"""Compresses gradients for low-bandwidth links, by int8 quantization or top-k sparsification.

    payload = encode(GradientCodec.INT8, gradient)
    values = received(GradientCodec.INT8, payload, gradient.size)

Both codecs divide a block of gradients into *groups* of 1,024 values. The last group may be shorter.

An `int8` payload has one float32 scale per group, followed by one signed byte per value. A decoded value is its byte
times the scale of its group.

A `topk` payload keeps the 32 values with the largest magnitude in each group, and all other values decode to 0. A
shorter group of n values keeps ceil(n / 32) of them. Each kept value takes two bytes for its index within the group,
and two bytes for the value as bf16. The indexes of a group are in ascending order.

The functions also accept the codecs of `codecs.py`, so callers can handle all pushed gradients in the same way.

Invariants:

- Equal floats give equal bytes on every machine.
- The size of the block determines the size of the payload, which is checked before any memory is allocated.
- If the input contains NaN or infinity, so does the decoded output.

The codecs have no state. The worker stores what compression lost, for error feedback (see
`worker/push/error_feedback.py`).
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.numerics import codecs, kernels
from paramserver.numerics.codecs import Values
from paramserver.numerics.types import BLOCK_BYTES_MAX, FLOAT, Codec, Flat, GradientCodec

PushCodec: TypeAlias = "Codec | GradientCodec"
"""Any codec that a pushed gradient can use."""
GROUP = 1024
"""The number of values per group. Each group has its own `int8` scale or its own `topk` selection."""
ONE_OF = 32
"""`topk` keeps 1 out of every ONE_OF values."""
LARGEST_BYTE = 127
LARGEST_SCALE = np.nextafter(np.finfo(FLOAT).max / np.float32(LARGEST_BYTE), np.float32(0))
"""The upper limit of an `int8` scale, which keeps `scale * LARGEST_BYTE` finite."""

_SHORT, _WORD = np.dtype("<u2"), np.dtype("<u4")
_MAGNITUDE = np.uint32(0x7FFFFFFF & ~(GROUP - 1))
"""The mask of the float32 bits that `topk` compares.

The mask clears the sign. It also clears the lowest ten bits, where `_encode_topk` puts the value's index within its
group to break ties.
"""
if TYPE_CHECKING:
    Array: TypeAlias = np.ndarray[Any, np.dtype[Any]]


_BY_NUMBER: dict[int, PushCodec] = {one.value: one for kind in (Codec, GradientCodec) for one in kind}


def known(codec: int) -> PushCodec:
    """Return the codec with this number. Raises `Refusal`, which lists the valid codecs."""
    if codec in _BY_NUMBER:
        return _BY_NUMBER[codec]
    raise invalid("codec", f"one of {', '.join(one.name for one in (*Codec, *GradientCodec))}", codec)


def payload_bytes(codec: PushCodec, elements: int) -> int:
    """Return the size in bytes of an encoded block with this many elements."""
    if codec is GradientCodec.INT8:
        return elements + -(-elements // GROUP) * FLOAT.itemsize
    if codec is GradientCodec.TOPK:
        return -(-elements // ONE_OF) * 2 * _SHORT.itemsize
    return codecs.payload_bytes(Codec(codec), elements)


@cache
def _largest_payload(codec: PushCodec) -> int:
    return payload_bytes(codec, BLOCK_BYTES_MAX // FLOAT.itemsize)


def check_bound(codec: PushCodec, size_bytes: int) -> None:
    """Raise `Refusal` (TOO_LARGE) if a payload of this size would decode to more than BLOCK_BYTES_MAX."""
    if size_bytes > (most := _largest_payload(codec)):
        expected = f"at most {most} bytes of {codec.name}, which is a block of {BLOCK_BYTES_MAX} bytes"
        raise invalid("payload", expected, f"{size_bytes} bytes", reason=Reason.TOO_LARGE)


def check_size(codec: PushCodec, size_bytes: int, elements: int) -> None:
    """Raise `Refusal` (INVALID_ARGUMENT) unless `size_bytes` is the encoded size of a block with this many elements."""
    if isinstance(codec, Codec):
        codecs.check_size(codec, size_bytes, elements)
    elif size_bytes != (expected := payload_bytes(codec, elements)):
        raise invalid("payload", f"{expected} bytes ({elements} elements as {codec.name})", f"{size_bytes} bytes")


# --- encoding and decoding --------------------------------------------------------------------------------------------


def encode(codec: PushCodec, values: Flat) -> memoryview:
    """Encode a block and return its bytes.

    For FP32 the result is a view of `values`, so the caller must not modify `values` while the result is in use.
    """
    if isinstance(codec, Codec):
        return codecs.encode(codec, values)
    out = np.empty(payload_bytes(codec, values.size), np.uint8)
    with np.errstate(all="ignore"):
        if codec is GradientCodec.INT8 and codecs.compiled(values):
            kernels.native.encode_int8(values, out)
        elif codec is GradientCodec.INT8:
            scales, shorts = _int8_parts(out, values.size)
            for groups, rows in _groups(values.size):
                _encode_int8(values[rows].reshape(groups.stop - groups.start, -1), scales[groups], shorts[rows])
        else:
            pairs = out.view(_SHORT).reshape(-1, 2)
            for groups, rows in _groups(values.size):
                kept = pairs[groups.start * GROUP // ONE_OF :][: -(-(rows.stop - rows.start) // ONE_OF)]
                _encode_topk(values[rows].reshape(groups.stop - groups.start, -1), kept)
    return out.data


def received(codec: PushCodec, payload: bytes | memoryview, elements: int) -> Values:
    """Check a payload and return its values.

    `int8` and `topk` are decoded immediately. For the codecs of `codecs.py`, the result is a view of the payload that
    is decoded later. Raises `Refusal` if the size does not match `elements`, or if a `topk` index is invalid.
    """
    if isinstance(codec, Codec):
        return codecs.received(codec, payload, elements)
    check_size(codec, len(payload), elements)
    came = np.frombuffer(payload, np.uint8)
    if codec is GradientCodec.TOPK:
        return _decode_topk(came.view(_SHORT).reshape(-1, 2), elements)
    out = np.empty(elements, FLOAT)
    if codecs.compiled(out):
        kernels.native.decode_int8(out, came)
        return out
    scales, shorts = _int8_parts(came, elements)
    with np.errstate(all="ignore"):
        for groups, rows in _groups(elements):
            width = groups.stop - groups.start
            np.multiply(shorts[rows].reshape(width, -1), scales[groups, None], out=out[rows].reshape(width, -1))
    return out


def _groups(elements: int) -> Iterator[tuple[slice, slice]]:
    """Divide a block into pieces that fit in the CPU cache, and yield each as (slice of groups, slice of elements).

    All groups of a piece have the same length, so a shorter last group is yielded as a separate piece.
    """
    whole = elements // GROUP
    step = codecs.PIECE_ELEMENTS // GROUP
    for first in range(0, whole, step):
        last = min(whole, first + step)
        yield slice(first, last), slice(first * GROUP, last * GROUP)
    if elements % GROUP:
        yield slice(whole, whole + 1), slice(whole * GROUP, elements)


def _int8_parts(payload: Array, elements: int) -> tuple[Array, Array]:
    end = -(-elements // GROUP) * FLOAT.itemsize
    return payload[:end].view(FLOAT), payload[end:].view(np.int8)


def _encode_int8(rows: Array, scales: Array, out: Array) -> None:
    """Quantize each row as one group. If a group contains NaN or infinity, all its values will decode to NaN."""
    np.divide(np.maximum(rows.max(axis=1), -rows.min(axis=1)), np.float32(LARGEST_BYTE), out=scales)
    np.abs(scales, out=scales)  # The maximum of 0.0 and -0.0 depends on the CPU, so remove the sign.
    lost = ~np.isfinite(scales)
    np.minimum(scales, LARGEST_SCALE, out=scales)
    scales[lost] = np.nan
    work = rows / np.where(lost | (scales == 0), np.float32(1), scales)[:, None]
    np.rint(work, out=work)
    # A subnormal scale is imprecise, so the quotient can exceed 127.
    np.clip(work, -LARGEST_BYTE, LARGEST_BYTE, out=work)
    work[lost] = 0
    np.copyto(out.reshape(rows.shape), work, casting="unsafe")


def _encode_topk(rows: Array, out: Array) -> None:
    """Keep the largest values of each row, which is one group.

    Each sort key combines a value's magnitude with its index. No two keys are equal, so every machine selects the same
    values.
    """
    width = rows.shape[1]
    keep = -(-width // ONE_OF)
    keys = (rows.view(_WORD) & _MAGNITUDE) | np.arange(GROUP - 1, GROUP - 1 - width, -1, dtype=_WORD)
    keys.partition(width - keep, axis=1)
    places = GROUP - 1 - (keys[:, width - keep :] & np.uint32(GROUP - 1))
    places.sort(axis=1)
    out[:, 0] = places.reshape(-1)
    chosen = np.ascontiguousarray(np.take_along_axis(rows, places.astype(np.intp), axis=1)).reshape(-1)
    out[:, 1] = np.frombuffer(codecs.encode(Codec.BF16, chosen), _SHORT)


def _decode_topk(pairs: Array, elements: int) -> Flat:
    places = pairs[:, 0].astype(np.intp)
    ascending = np.ones(places.size, bool)
    first = np.arange(places.size) % (GROUP // ONE_OF) == 0
    np.greater(places[1:], places[:-1], out=ascending[1:])
    starts = np.arange(places.size) // (GROUP // ONE_OF) * GROUP
    sound = (ascending | first) & (places < np.minimum(GROUP, elements - starts))
    if not sound.all():
        wrong = int(sound.argmin())
        expected = f"ascending indexes below {GROUP} and within the block"
        raise Refusal(
            Reason.INVALID,
            f"payload: expected {expected}, received {places[wrong]} at position {wrong}",
            field="payload",
            expected=expected,
            received=str(places[wrong]),
        )
    out = np.zeros(elements, FLOAT)
    out[starts + places] = codecs.decode(Codec.BF16, np.ascontiguousarray(pairs[:, 1]).data.cast("B"), places.size)
    return out
