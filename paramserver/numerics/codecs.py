"""Encodes and decodes blocks of floats as fp32, bf16 or fp16. A block is a slice of a model's weights or gradients.

    payload = encode(Codec.BF16, gradient)
    values = decode(Codec.BF16, payload, gradient.size)

Each 16-bit codec is an entry of `SCHEMES`. It converts every element independently and rounds to nearest, with ties to
even. Infinities are preserved, values outside the range become infinite, and every NaN gets the same bit pattern.

The codecs have no state, so equal floats give equal bytes on every machine (S12 encode-once). Features that need state,
such as error feedback, are built on top of these functions in the worker. The codecs that compress further are in
`gradient_codecs.py`.

Decoding checks the size of the payload before it allocates memory, and never returns more elements than the block has.
The NumPy code processes a block in pieces that fit in the CPU cache, using thread-local scratch arrays.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.numerics import kernels
from paramserver.numerics.types import FLOAT, FLOAT_MAX, Flat, GradientCodec
from paramserver.numerics.types import Codec as Codec

PIECE_ELEMENTS = 131_072
"""The number of elements that are processed at once. The 512 KiB temporary arrays then stay in the L2 cache.

This must be at least `CHUNK_ELEMENTS` of `optimizers/interface.py`, because optimizers decode a chunk in one call.
"""

_WORD, _SIGNED = np.dtype("<u4"), np.dtype("<i4")
_SHORT, _SIGNED_SHORT = np.dtype("<u2"), np.dtype("<i2")
_FP16_BIAS = np.float32(2.0**112)
_FP16_INFINITE = np.float32(65536.0)
"""The smallest power of two that overflows half precision."""
if TYPE_CHECKING:
    Shorts: TypeAlias = npt.NDArray[np.uint16]
    """An encoded block with two bytes per element."""


class _Scratch(threading.local):
    def __init__(self) -> None:
        self.words = np.empty(PIECE_ELEMENTS, _WORD)
        self.words2 = np.empty(PIECE_ELEMENTS, _WORD)
        self.floats = (np.empty(PIECE_ELEMENTS, FLOAT), np.empty(PIECE_ELEMENTS, FLOAT))


_scratch = _Scratch()


@dataclass(frozen=True, slots=True, kw_only=True)
class Scheme:
    """The functions and constants of one 16-bit codec. `encode` and `decode` accept at most PIECE_ELEMENTS elements."""

    encode: Callable[[Flat, Shorts], None]
    decode: Callable[[Shorts, Flat], None]
    digits: int
    """The number of significand bits, including the implicit leading bit."""
    least_exponent: int
    """The smallest exponent of a normal number."""
    largest: float
    """The largest finite number."""
    infinite_from: float
    """The smallest magnitude that rounds to infinity."""
    exponent: int
    """The mask of the exponent bits. All of them are set only in infinities and NaNs."""
    nan: int
    known_answer: str
    """The digest of the codec's output for fixed inputs.

    `paramserver/server/known_answers.py` checks it on each server.
    """


def _encode_bf16(values: Flat, out: Shorts) -> None:
    """Keep the upper 16 bits of each float, rounding to nearest with ties to even.

    The function adds 0x7FFF before it drops the lower 16 bits, which rounds up if those bits exceed 0x8000. If the last
    kept bit is odd, it adds 1 more, so that a tie rounds to the even neighbour.
    """
    bits = values.view(_WORD)
    work = _scratch.words[: values.size]
    np.right_shift(bits, 16, out=work)
    np.bitwise_and(work, 1, out=work)
    np.add(work, bits, out=work)
    np.add(work, 0x7FFF, out=work)
    np.right_shift(work, 16, out=work)
    np.copyto(out, work, casting="unsafe")


def _decode_bf16(shorts: Shorts, out: Flat) -> None:
    bits = out.view(_WORD)
    np.copyto(bits, shorts)
    np.left_shift(bits, 16, out=bits)


def _encode_fp16(values: Flat, out: Shorts) -> None:
    """Convert to half precision, using a float32 addition to do the rounding.

    For each value, `lift` is a power of two. It is chosen so that float32 numbers just above `lift` have the same
    spacing as fp16 numbers near the value. Adding `lift` therefore rounds the value to fp16 precision. Subtracting the
    bits of `lift` from the bits of the sum leaves the fp16 significand, including any carry.

    For example, fp16 values between 1 and 2 are 2**-10 apart. Their `lift` is 2**13, where float32 values are also
    2**-10 apart.

    This takes half the time of NumPy's own conversion, which handles one element at a time.
    """
    bits = values.view(_WORD)
    work, lift = _scratch.words[: values.size], _scratch.words2[: values.size]
    np.bitwise_and(bits, 0x7FFFFFFF, out=work)
    np.minimum(work.view(FLOAT), _FP16_INFINITE, out=work.view(FLOAT))
    np.bitwise_and(work, 0x7F800000, out=lift)
    np.maximum(lift, 113 << 23, out=lift)  # fp16 subnormals have the same spacing as the smallest normal numbers.
    np.add(lift, 13 << 23, out=lift)
    np.add(work.view(FLOAT), lift.view(FLOAT), out=work.view(FLOAT))
    np.subtract(work, lift, out=work)
    np.right_shift(lift, 13, out=lift)
    np.add(work, lift, out=work)
    np.right_shift(bits, 16, out=lift)
    np.bitwise_and(lift, 0x8000, out=lift)
    np.add(work, lift, out=work)
    np.copyto(out, work, casting="unsafe")
    np.subtract(out, (126 << 10) & 0xFFFF, out=out)  # Remove the bias of the exponent that was taken from `lift`.


def _decode_fp16(shorts: Shorts, out: Flat) -> None:
    """Convert from half precision with a shift and a multiplication.

    The shift moves the exponent and the significand to their float32 positions. Sign extension fills the three bits
    between the sign and the exponent, so the mask clears them. Multiplying by 2**112 then corrects the exponent bias
    exactly.
    """
    bits = out.view(_SIGNED)
    np.copyto(bits, shorts.view(_SIGNED_SHORT))
    np.left_shift(bits, 13, out=bits)
    np.bitwise_and(bits, ~0x70000000, out=bits)
    np.multiply(out, _FP16_BIAS, out=out)
    exponents = _scratch.words.view(_SHORT)[: shorts.size]
    np.bitwise_and(shorts, 0x7C00, out=exponents)
    if exponents.max() == 0x7C00:  # at least one element is infinite or NaN
        where = exponents == 0x7C00
        bits[where] |= 0x7F800000


SCHEMES = {
    Codec.BF16: Scheme(
        encode=_encode_bf16,
        decode=_decode_bf16,
        digits=8,
        least_exponent=-126,
        largest=float.fromhex("0x1.fep+127"),
        infinite_from=float.fromhex("0x1.ffp+127"),
        exponent=0x7F80,
        nan=0x7FC0,
        known_answer="5e44d639b5914829bba41a5966eb26ca",
    ),
    Codec.FP16: Scheme(
        encode=_encode_fp16,
        decode=_decode_fp16,
        digits=11,
        least_exponent=-14,
        largest=65504.0,
        infinite_from=65520.0,
        exponent=0x7C00,
        nan=0x7E00,
        known_answer="279cd59a37eaae7d49a4688156ded0b4",
    ),
}
"""The 16-bit codecs. FP32 has no entry because it needs no conversion."""
LARGEST = {Codec.FP32: FLOAT_MAX, **{codec: one.largest for codec, one in SCHEMES.items()}}
"""The largest finite number of each codec."""
_COMPILED = frozenset({Codec.FP32, Codec.BF16, Codec.FP16})
"""The codecs that the C extension supports."""
_NAN = np.frombuffer(b"\x00\x00\xc0\x7f", FLOAT)[0]
"""The only NaN that is ever stored. It is quiet and positive, and has no payload bits."""
_ITEM_BYTES = {Codec.FP32.value: FLOAT.itemsize, **{codec.value: _SHORT.itemsize for codec in SCHEMES}}


# --- sizes ----------------------------------------------------------------------------------------------------------


def payload_bytes(codec: Codec, elements: int) -> int:
    """Return the size in bytes of an encoded block with this many elements."""
    return elements * _ITEM_BYTES[codec]


def check_size(codec: int, size_bytes: int, elements: int) -> None:
    """Raise `Refusal` (INVALID_ARGUMENT) unless `size_bytes` is the encoded size of a block with this many elements."""
    if codec not in _ITEM_BYTES:
        raise invalid("codec", f"one of {', '.join(known.name for known in Codec)}", codec)
    if size_bytes != (expected := elements * _ITEM_BYTES[codec]):
        known = Codec(codec)
        raise Refusal(
            Reason.INVALID,
            f"payload: expected {expected} bytes ({elements} elements x {_ITEM_BYTES[known]} of {known.name}), "
            f"received {size_bytes} bytes",
            field="payload",
            expected=f"{expected} bytes",
            received=f"{size_bytes} bytes",
        )


# --- encoding and decoding --------------------------------------------------------------------------------------------


def encode(codec: Codec, values: Flat, out: npt.NDArray[np.uint8] | None = None) -> memoryview:
    """Encode a block and return its bytes.

    If `out` is given, it receives the bytes and must have the size `payload_bytes`. For FP32 without `out`, the result
    is a view of `values`, so the caller must not modify `values` while the result is in use.
    """
    if values.dtype != FLOAT or not values.flags.c_contiguous:
        raise ValueError(f"cannot encode {values.dtype} as {codec!r}")
    if codec is Codec.FP32:
        if out is None:
            return values.data.cast("B")
        np.copyto(out.view(FLOAT), values)
        return out.data
    scheme = SCHEMES[codec]
    if out is None:
        out = np.empty(payload_bytes(codec, values.size), np.uint8)
    shorts: Shorts = out.view(_SHORT)
    if compiled(Encoded(codec, shorts)):
        kernels.native.encode(codec, values, shorts)
        return out.data
    with np.errstate(all="ignore"):
        for start in range(0, values.size, PIECE_ELEMENTS):
            piece, to = values[start : start + PIECE_ELEMENTS], shorts[start : start + PIECE_ELEMENTS]
            scheme.encode(piece, to)
            if np.isnan(piece.max()):  # The maximum is a cheap test, because it is NaN if any element is NaN.
                to[np.isnan(piece)] = scheme.nan
    return out.data


def decode(codec: int, payload: bytes | memoryview, elements: int, out: Flat | None = None) -> Flat:
    """Decode a payload to a float32 array of shape (elements,).

    For FP32 without `out`, return a view of the payload.
    """
    return floats(received(codec, payload, elements), out)


def received(codec: int, payload: bytes | memoryview, elements: int) -> Values:
    """Check a payload and return a view of it, so that the caller can decode it later.

    Raises `Refusal` if the codec is unknown or the size of the payload does not match `elements`.
    """
    check_size(codec, len(payload), elements)
    if codec == Codec.FP32:
        return np.frombuffer(payload, FLOAT)
    return Encoded(Codec(codec), np.frombuffer(payload, _SHORT))


@dataclass(frozen=True, slots=True, eq=False)
class Encoded:
    """A block of floats that is not decoded yet."""

    codec: Codec
    shorts: Shorts

    @property
    def size(self) -> int:
        """The number of elements."""
        return self.shorts.size

    @property
    def payload(self) -> memoryview:
        return self.shorts.data.cast("B")


Values: TypeAlias = "Flat | Encoded"
"""A one-dimensional block of floats, either decoded or still encoded."""


def compiled(*blocks: Values) -> bool:
    """Return whether the C extension is loaded and supports the codec and memory layout of all these blocks."""
    if kernels.native is None:
        return False
    for block in blocks:
        if isinstance(block, Encoded):
            if block.codec not in _COMPILED or not block.shorts.flags.c_contiguous:
                return False
        elif block.dtype != FLOAT or not block.flags.c_contiguous:
            return False
    return True


def raw(values: Values) -> tuple[Codec, Flat | Shorts]:
    """Return the codec and the array of a block, which are the arguments that the C extension expects."""
    return (values.codec, values.shorts) if isinstance(values, Encoded) else (Codec.FP32, values)


def sliced(values: Values, part: slice) -> Values:
    """Return a view of a part of the values, without decoding it."""
    return Encoded(values.codec, values.shorts[part]) if isinstance(values, Encoded) else values[part]


def piece(values: Values, part: slice, scratch: Flat) -> Flat:
    """Return a slice of a block as float32. The slice must have at most PIECE_ELEMENTS elements.

    An encoded block is decoded into the beginning of `scratch`. For a decoded block, the result is a view.
    """
    if not isinstance(values, Encoded):
        return values[part]
    shorts = values.shorts[part]
    out = scratch[: shorts.size]
    SCHEMES[values.codec].decode(shorts, out)
    return out


def floats(values: Values, out: Flat | None = None) -> Flat:
    """Return the entire block as float32, in `out` if it is given."""
    if not isinstance(values, Encoded):
        if out is None:
            return values
        np.copyto(out, values)
        return out
    if out is None:
        out = np.empty(values.size, FLOAT)
    if compiled(values, out):
        kernels.native.decode(values.codec, values.shorts, out)
        return out
    decode_piece = SCHEMES[values.codec].decode
    with np.errstate(all="ignore"):
        for start in range(0, values.size, PIECE_ELEMENTS):
            decode_piece(values.shorts[start : start + PIECE_ELEMENTS], out[start : start + PIECE_ELEMENTS])
    return out


class Scan(NamedTuple):
    """Properties of a block that the C extension computes as a by-product. A default value means "unknown"."""

    peak: float = math.nan
    """The largest magnitude, or NaN if any element is NaN."""
    crc: int | None = None


def add(left: Values, right: Values, out: Flat, *, checksum: bool = False) -> Scan:
    """Write the elementwise fp32 sum `left + right` to `out`, which may be one of the inputs.

    If `checksum` is true, the result includes the CRC32C of `out` when the C extension can compute it.
    """
    if compiled(left, right, out):
        return Scan(*kernels.native.add(*raw(left), *raw(right), out, checksum))
    one, other = _scratch.floats
    with np.errstate(all="ignore"):
        for start in range(0, out.size, PIECE_ELEMENTS):
            part = slice(start, start + PIECE_ELEMENTS)
            np.add(piece(left, part, one), piece(right, part, other), out=out[part])
            canonicalise(out[part])
    return Scan()


def scan(codec: int, payload: bytes | memoryview, largest: float = math.inf) -> tuple[int, bool]:
    """Return the CRC32C of a payload, and whether all its magnitudes are known to be finite and at most `largest`.

    The payload may have any size and codec. False can also mean that the values were not checked.
    """
    peak, crc = math.nan, None
    if kernels.native is not None and codec in _COMPILED and len(payload) % _ITEM_BYTES[codec] == 0:
        peak, crc = kernels.native.scan(codec, payload, True)
    return crc32c(payload) if crc is None else crc, peak <= min(largest, FLOAT_MAX)


# --- NaN and infinity -------------------------------------------------------------------------------------------------


def canonicalise(values: Flat) -> None:
    """Replace every NaN with the canonical NaN, in place.

    The bit pattern of a computed NaN depends on the processor.
    """
    # The maximum is NaN if any element is NaN, and computing it takes half the time of building a mask. The numerical
    # code normally avoids reductions, because their order of operations varies between machines. This reduction only
    # detects NaN, so it cannot change a result.
    if values.size and np.isnan(np.maximum.reduce(values)):
        values[np.isnan(values)] = _NAN


def finite(values: Values) -> bool:
    """Return whether no element is NaN or infinite."""
    if compiled(values):
        return math.isfinite(kernels.native.scan(*raw(values), False)[0])
    if not isinstance(values, Encoded):
        # This plain test is used because the alternatives gain little. Testing the maximum and minimum, or the sum, is
        # no faster. Merging the test into the passes that checksum and copy the block saves at most 10%.
        return bool(np.isfinite(values).all())
    exponent = SCHEMES[values.codec].exponent
    for start in range(0, values.size, PIECE_ELEMENTS):
        part = values.shorts[start : start + PIECE_ELEMENTS]
        work = _scratch.words.view(_SHORT)[: part.size]
        np.bitwise_and(part, exponent, out=work)
        if work.max() == exponent:
            return False
    return True


def first_beyond(
    codec: Codec | GradientCodec, values: Values, peak: float = math.nan, *, largest: float = math.inf
) -> int | None:
    """Return the index of the first element that would not be finite after encoding, or None if there is none.

    Such an element is NaN, infinite, or outside the codec's range. A magnitude above `largest`, which must be a power
    of two, counts too. Pass the block's largest magnitude as `peak` if it is already known.
    """
    limit = SCHEMES[codec].infinite_from if isinstance(codec, Codec) and codec in SCHEMES else np.inf
    limit = min(limit, largest * (1 + 2.0**-23))  # This is the next float32 above `largest`.
    if peak < limit or (compiled(values) and kernels.native.scan(*raw(values), False)[0] < limit):
        return None
    with np.errstate(all="ignore"):
        for start in range(0, values.size, PIECE_ELEMENTS):
            part = piece(values, slice(start, start + PIECE_ELEMENTS), _scratch.floats[0])
            # If any element is NaN, the minimum and maximum are NaN and both comparisons are false.
            if not (part.max() < limit and part.min() > -limit):
                within: Any = np.abs(part) < limit
                return start + int(within.argmin())
    return None
