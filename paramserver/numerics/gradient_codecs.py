"""How gradients are written for thin links: fewer bits than each value has, or only the largest values.

    payload = encode(GradientCodec.INT8, gradient)        values = received(GradientCodec.INT8, payload, gradient.size)

`int8`  the scales, float32, one for each 1,024 values; then a signed byte for each value: value = scale * byte
`topk`  for each 1,024 values their 32 largest, of a shorter rest one for each 32 that it begins: two bytes for the
        place among the 1,024, ascending, and two for the value as bf16. All others are 0

The functions that read take every codec of a push, those of `codecs.py` too. Invariants: equal floats give equal bytes
on every machine; the size of a payload follows from that of the block, and is checked before anything is allocated; a
value that is not finite can still be seen in what is decoded. What is left out is not kept here, but by the worker
(`worker/push/error_feedback.py`). Must not know: what the floats mean, blocks, frames.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.numerics import codecs, kernels
from paramserver.numerics.codecs import Values
from paramserver.numerics.types import BLOCK_BYTES_MAX, FLOAT, Codec, Flat, GradientCodec

PushCodec: TypeAlias = "Codec | GradientCodec"
"""What a gradient may be written in."""
GROUP = 1024
"""So many values have a scale, or a choice of the largest, of their own."""
ONE_OF = 32
"""`topk` keeps one value of so many."""
LARGEST_BYTE = 127
LARGEST_SCALE = np.nextafter(np.finfo(FLOAT).max / np.float32(LARGEST_BYTE), np.float32(0))
"""Times the largest byte it is finite."""

_SHORT, _WORD = np.dtype("<u2"), np.dtype("<u4")
_MAGNITUDE = np.uint32(0x7FFFFFFF & ~(GROUP - 1))
"""The bits of a float32 by which the largest are chosen: the place among the group takes that of the last ten."""
if TYPE_CHECKING:
    Array: TypeAlias = np.ndarray[Any, np.dtype[Any]]


def known(codec: int) -> PushCodec:
    """The codec of that number. Raises `Refusal` that names them all."""
    for kind in (Codec, GradientCodec):
        if codec in tuple(kind):
            return kind(codec)
    raise invalid("codec", f"one of {', '.join(one.name for one in (*Codec, *GradientCodec))}", codec)


def payload_bytes(codec: PushCodec, elements: int) -> int:
    """Bytes of an encoded block of that many elements."""
    if codec is GradientCodec.INT8:
        return elements + -(-elements // GROUP) * FLOAT.itemsize
    if codec is GradientCodec.TOPK:
        return -(-elements // ONE_OF) * 2 * _SHORT.itemsize
    return codecs.payload_bytes(Codec(codec), elements)


def check_bound(codec: PushCodec, size_bytes: int) -> None:
    """Raises `Refusal` (RESOURCE_EXHAUSTED) if a payload of that size could decode to more than any block has."""
    most = payload_bytes(codec, BLOCK_BYTES_MAX // FLOAT.itemsize)
    if size_bytes > most:
        expected = f"at most {most} bytes of {codec.name}, which is a block of {BLOCK_BYTES_MAX} bytes"
        raise invalid("payload", expected, f"{size_bytes} bytes", reason=Reason.TOO_LARGE)


def check_size(codec: PushCodec, size_bytes: int, elements: int) -> None:
    """Raises `Refusal` (INVALID_ARGUMENT, both numbers in it) if an encoded block cannot be of that size."""
    if isinstance(codec, Codec):
        codecs.check_size(codec, size_bytes, elements)
    elif size_bytes != (expected := payload_bytes(codec, elements)):
        raise invalid("payload", f"{expected} bytes ({elements} elements as {codec.name})", f"{size_bytes} bytes")


# --- there and back -------------------------------------------------------------------------------------------------


def encode(codec: PushCodec, values: Flat) -> memoryview:
    """The block as bytes. For FP32 a view of the array, which must not change while the view is in use."""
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
    """The block as it came: of a codec of `codecs.py` not yet decoded, a view of the payload. Raises `Refusal` for
    another size than the block's, or places that there are not."""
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
    """(which groups, which elements): pieces that fit the cache, all groups of one as long; the shorter last one by
    itself."""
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
    """A group with a value that is not finite is NaN as a whole."""
    np.divide(np.maximum(rows.max(axis=1), -rows.min(axis=1)), np.float32(LARGEST_BYTE), out=scales)
    np.abs(scales, out=scales)  # the maximum of 0.0 and -0.0 depends on the CPU
    lost = ~np.isfinite(scales)
    np.minimum(scales, LARGEST_SCALE, out=scales)
    scales[lost] = np.nan
    work = rows / np.where(lost | (scales == 0), np.float32(1), scales)[:, None]
    np.rint(work, out=work)
    np.clip(work, -LARGEST_BYTE, LARGEST_BYTE, out=work)  # a subnormal scale is coarse
    work[lost] = 0
    np.copyto(out.reshape(rows.shape), work, casting="unsafe")


def _encode_topk(rows: Array, out: Array) -> None:
    """Sorted by magnitude and place at once, as one number: no two are equal, so all machines choose the same."""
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
        expected = f"ascending places below {GROUP}, and within the block"
        raise Refusal(
            Reason.INVALID,
            f"payload: expected {expected}, received {places[wrong]} as value {wrong}",
            field="payload",
            expected=expected,
            received=str(places[wrong]),
        )
    out = np.zeros(elements, FLOAT)
    out[starts + places] = codecs.decode(Codec.BF16, np.ascontiguousarray(pairs[:, 1]).data.cast("B"), places.size)
    return out
