"""Floating-point codecs compared with exact arithmetic (S12 encode-once, S13 deterministic-arithmetic).

The tests cover rounding to nearest with ties to even, subnormals, infinities and NaN.
"""

from __future__ import annotations

import struct
import threading
from fractions import Fraction
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.common.errors import Reason, Refusal
from paramserver.model.spec import codec_named
from paramserver.numerics import codecs
from paramserver.numerics.codecs import LARGEST, PIECE_ELEMENTS, Codec, Encoded, check_size, decode, encode
from paramserver.numerics.gradient_codecs import check_bound
from paramserver.numerics.optimizers.interface import CHUNK_ELEMENTS
from paramserver.numerics.sum_tree import TreeSum, tree_sum
from paramserver.numerics.types import BLOCK_BYTES_MAX
from tests.unit.seeded import SEEDED

LOSSY = (Codec.BF16, Codec.FP16)
SHAPES = {Codec.BF16: (8, -126, 127), Codec.FP16: (11, -14, 15)}
"""Each format's significand bits, and the minimum and maximum exponent of its normal numbers."""
NAN = {Codec.BF16: 0x7FC0, Codec.FP16: 0x7E00}
INFINITE = {Codec.BF16: 0x7F80, Codec.FP16: 0x7C00}
ALL_SHORTS = np.arange(1 << 16, dtype=np.uint16)


def floats(*numbers: float) -> np.ndarray:
    return np.array(numbers, np.float32)


def from_bits(*bits: int) -> np.ndarray:
    return np.array(bits, np.uint32).view(np.float32)


def encoded_bits(codec: Codec, values: np.ndarray) -> list[int]:
    return np.frombuffer(encode(codec, values), np.uint16).tolist()


def value_of(codec: Codec, short: int) -> Fraction:
    """Return the exact value of a finite 16-bit encoding, computed from the format's definition."""
    digits, exponent_min, _ = SHAPES[codec]
    exponent, significand = (short & 0x7FFF) >> (digits - 1), short & ((1 << (digits - 1)) - 1)
    if exponent:
        significand |= 1 << (digits - 1)
    number = Fraction(significand) * Fraction(2) ** (max(exponent, 1) - 1 + exponent_min - (digits - 1))
    return -number if short & 0x8000 else number


def rounded(codec: Codec, value: float) -> int:
    """Return the encoding of a finite float32, using exact arithmetic to round to nearest with ties to even."""
    sign = 0x8000 if struct.unpack("<I", struct.pack("<f", value))[0] >> 31 else 0
    wanted = abs(Fraction(value))
    low, high = 0, INFINITE[codec]
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (middle, high) if value_of(codec, middle) <= wanted else (low, middle)
    below = wanted - value_of(codec, low)
    above = (
        value_of(codec, high) - wanted
        if high < INFINITE[codec]
        else Fraction(2) ** (SHAPES[codec][2] + 1) - wanted  # where the next number would be
    )
    if below == above:
        return sign | (low if low % 2 == 0 else high)
    return sign | (low if below < above else high)


# --- known answers --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("codec", "number", "expected"),
    [
        (Codec.BF16, 0.0, 0x0000),
        (Codec.BF16, -0.0, 0x8000),
        (Codec.BF16, 1.0, 0x3F80),
        (Codec.BF16, -2.0, 0xC000),
        (Codec.BF16, 3.140625, 0x4049),
        (Codec.BF16, 1.00390625, 0x3F80),  # 1 + 2^-8, a tie: to even, which is down
        (Codec.BF16, 1.01171875, 0x3F82),  # 1 + 3 * 2^-8, a tie: to even, which is up
        (Codec.BF16, 1.0039064, 0x3F81),  # just above the tie
        (Codec.BF16, 2.0**-133, 0x0001),  # the least subnormal
        (Codec.BF16, 2.0**-134, 0x0000),  # half of it, a tie
        (Codec.BF16, 1.5 * 2.0**-134, 0x0001),
        (Codec.BF16, 2.0**-126, 0x0080),
        (Codec.BF16, float.fromhex("0x1.fep127"), 0x7F7F),  # the greatest
        (Codec.BF16, float.fromhex("0x1.fefffep127"), 0x7F7F),
        (Codec.BF16, float.fromhex("0x1.ffp127"), 0x7F80),  # half way to 2^128, a tie
        (Codec.BF16, float.fromhex("-0x1.fffffep127"), 0xFF80),
        (Codec.BF16, float("inf"), 0x7F80),
        (Codec.BF16, float("-inf"), 0xFF80),
        (Codec.FP16, 0.0, 0x0000),
        (Codec.FP16, -0.0, 0x8000),
        (Codec.FP16, 1.0, 0x3C00),
        (Codec.FP16, -2.0, 0xC000),
        (Codec.FP16, 65504.0, 0x7BFF),
        (Codec.FP16, 65519.996, 0x7BFF),
        (Codec.FP16, 65520.0, 0x7C00),  # a tie with 65536
        (Codec.FP16, -1e30, 0xFC00),
        (Codec.FP16, 2.0**-24, 0x0001),
        (Codec.FP16, 2.0**-25, 0x0000),
        (Codec.FP16, 2.0**-25 + 2.0**-48, 0x0001),
        (Codec.FP16, 2.0**-14 - 2.0**-25, 0x0400),  # a tie between the greatest subnormal and the least normal number
        (Codec.FP16, 2.0**-149, 0x0000),
        (Codec.FP16, 1.00048828125, 0x3C00),  # 1 + 2^-11, a tie
        (Codec.FP16, 1.00146484375, 0x3C02),
        (Codec.FP16, float("inf"), 0x7C00),
        (Codec.FP16, float("-inf"), 0xFC00),
    ],
)
def test_boundary_values_have_the_expected_encoding(codec: Codec, number: float, expected: int) -> None:
    assert encoded_bits(codec, floats(number)) == [expected]


@pytest.mark.parametrize("codec", LOSSY)
def test_every_16_bit_pattern_decodes_exactly_and_round_trips(codec: Codec) -> None:
    """All 65,536 patterns decode as the format defines. Each encodes back to itself, except that NaNs become
    canonical.
    """
    decoded = decode(codec, ALL_SHORTS.tobytes(), ALL_SHORTS.size)
    magnitude = ALL_SHORTS & 0x7FFF
    finite, infinite, nan = (magnitude < INFINITE[codec], magnitude == INFINITE[codec], magnitude > INFINITE[codec])
    for short in ALL_SHORTS[finite].tolist():
        assert Fraction(float(decoded[short])) == value_of(codec, short)
    assert np.signbit(decoded[~nan]).tolist() == (ALL_SHORTS[~nan] >= 0x8000).tolist()
    assert np.isinf(decoded).tolist() == infinite.tolist()
    assert np.isnan(decoded).tolist() == nan.tolist()
    again = np.frombuffer(encode(codec, decoded), np.uint16)
    assert np.array_equal(again[~nan], ALL_SHORTS[~nan])
    assert set(again[nan].tolist()) == {NAN[codec]}


@pytest.mark.parametrize("codec", LOSSY)
def test_every_nan_encodes_to_the_canonical_nan(codec: Codec) -> None:
    """Naive rounding would turn the smallest NaN payloads into infinity, and overflow on the largest."""
    nans = from_bits(0x7F800001, 0xFF800001, 0x7FC00000, 0xFFC00000, 0x7FFFFFFF, 0xFFFFFFFF, 0x7F80FFFF, 0x7F808000)
    assert np.isnan(nans).all()
    assert encoded_bits(codec, nans) == [NAN[codec]] * 8
    mixed = floats(1.0, 2.0, 3.0, 4.0)
    mixed[2] = nans[0]
    assert encoded_bits(codec, mixed)[2] == NAN[codec]
    assert encoded_bits(codec, mixed)[:2] == encoded_bits(codec, floats(1.0, 2.0))


# --- against exact arithmetic ---------------------------------------------------------------------------------------


def bits32() -> Any:
    """Generate float32 bit patterns, favoring those near a rounding boundary."""
    close = st.builds(
        lambda high, low: (high << 12 | low) & 0xFFFFFFFF,
        st.integers(0, (1 << 20) - 1),
        st.sampled_from((0, 1, 0xFFF, 0x800, 0x801, 0x7FF)),
    )
    tied = st.builds(
        lambda high, low: high << 16 | low, st.integers(0, 0xFFFF), st.sampled_from((0, 0x7FFF, 0x8000, 0x8001))
    )
    in_fp16_range = st.builds(
        lambda sign, exponent, rest: sign << 31 | exponent << 23 | rest,
        st.integers(0, 1),
        st.integers(100, 145),
        st.integers(0, (1 << 23) - 1),
    )
    return st.one_of(st.integers(0, (1 << 32) - 1), close, tied, in_fp16_range)


@pytest.mark.parametrize("codec", LOSSY)
@settings(SEEDED)
@given(st.lists(bits32(), min_size=1, max_size=40))
def test_encoding_rounds_to_nearest_even(codec: Codec, bits: list[int]) -> None:
    """Generated finite values encode as exact arithmetic predicts. Infinities keep their sign, and NaNs become
    canonical.
    """
    values = from_bits(*bits)
    encoded = encoded_bits(codec, values)
    for value, short in zip(values.tolist(), encoded, strict=True):
        if np.isnan(value):
            assert short == NAN[codec]
        elif np.isinf(value):
            assert short == (INFINITE[codec] | (0x8000 if value < 0 else 0))
        else:
            assert short == rounded(codec, value), value.hex()


@pytest.mark.parametrize("codec", tuple(Codec))
@settings(SEEDED)
@given(st.lists(bits32(), min_size=1, max_size=40))
def test_non_finite_values_are_detected_before_and_after_encoding(codec: Codec, bits: list[int]) -> None:
    """The checks on the input and on the encoded block both find the first element that decodes to infinity or NaN."""
    values = from_bits(*bits)
    encoded = codecs.received(codec, encode(codec, values), values.size)
    decoded = codecs.floats(encoded)
    wrong = np.flatnonzero(~np.isfinite(decoded))
    assert codecs.finite(encoded) == (wrong.size == 0)
    assert codecs.first_beyond(codec, values) == (int(wrong[0]) if wrong.size else None)
    if wrong.size:
        assert codecs.first_beyond(Codec.FP32, encoded) == wrong[0]


def test_fp16_encoding_matches_numpy() -> None:
    """Random float32 bit patterns other than NaN are encoded as FP16. The result is bit-identical to NumPy's
    conversion.
    """
    random = np.random.default_rng(1)
    bits = random.integers(0, 1 << 32, 1 << 18, dtype=np.uint64).astype(np.uint32)
    values = bits.view(np.float32)
    values = values[~np.isnan(values)]
    with np.errstate(all="ignore"):
        expected = values.astype(np.float16)
    assert np.array_equal(np.frombuffer(encode(Codec.FP16, values), np.uint16), expected.view(np.uint16))


# --- blocks ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("codec", tuple(Codec))
@pytest.mark.parametrize("elements", [1, 2, 7, PIECE_ELEMENTS - 1, PIECE_ELEMENTS + 1, 3 * PIECE_ELEMENTS + 5])
def test_codec_handles_any_block_size_and_alignment(codec: Codec, elements: int) -> None:
    """A block encodes like its individual elements. An unaligned payload decodes to the same values without
    overrunning the output.
    """
    values = np.random.default_rng(elements).standard_normal(elements, dtype=np.float32)
    values[-1] = np.inf
    payload = bytes(encode(codec, values))
    assert len(payload) == codecs.payload_bytes(codec, elements)
    one_by_one = b"".join(bytes(encode(codec, values[start : start + 1])) for start in range(0, elements, 997))
    width = codecs.payload_bytes(codec, 1)
    picked = b"".join(payload[start * width : (start + 1) * width] for start in range(0, elements, 997))
    assert picked == one_by_one
    full_block = decode(codec, payload, elements)
    shifted = memoryview(b"x" + payload)[1:]  # as in a frame, where nothing is aligned
    out = np.zeros(elements + 1, np.float32)
    assert decode(codec, shifted, elements, out[:-1]) is not None
    assert out[:-1].tobytes() == full_block.tobytes()
    assert out[-1] == 0.0
    assert not codecs.finite(codecs.received(codec, shifted, elements))
    assert np.isinf(
        codecs.piece(codecs.received(codec, payload, elements), slice(elements - 1, elements), full_block)[0]
    )


def test_optimizer_chunk_fits_in_a_codec_piece() -> None:
    assert CHUNK_ELEMENTS <= PIECE_ELEMENTS


@pytest.mark.parametrize("codec", LOSSY)
def test_encoding_into_a_buffer_leaves_adjacent_bytes_unchanged(codec: Codec) -> None:
    buffer = np.full(2 * 5 + 4, 0xAB, np.uint8)
    encode(codec, floats(1, 2, 3, 4, 5), buffer[2:-2])
    assert bytes(buffer[:2]) == bytes(buffer[-2:]) == b"\xab\xab"
    assert bytes(buffer[2:-2]) == bytes(encode(codec, floats(1, 2, 3, 4, 5)))
    assert decode(codec, bytes(buffer[2:-2]), 5).tolist() == [1, 2, 3, 4, 5]


def test_threads_do_not_share_scratch_memory() -> None:
    """Two threads encode different blocks 50 times concurrently, and every result is correct."""
    values = [np.full(4 * PIECE_ELEMENTS, number, np.float32) for number in (1.5, -3.0)]
    expected = [bytes(encode(Codec.BF16, array)) for array in values]
    wrong: list[int] = []
    begin = threading.Barrier(2)

    def work(which: int) -> None:
        begin.wait(10)
        for _ in range(50):
            if bytes(encode(Codec.BF16, values[which])) != expected[which]:
                wrong.append(which)

    threads = [threading.Thread(target=work, args=(which,)) for which in (0, 1)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert wrong == []


# --- sums -----------------------------------------------------------------------------------------------------------


@settings(SEEDED)
@given(st.lists(st.sampled_from((*Codec, None)), min_size=1, max_size=6), st.randoms(use_true_random=False))
def test_encoded_and_decoded_contributions_have_the_same_sum(kinds: list[Codec | None], random: Any) -> None:
    """Contributions in mixed codecs, some empty, arrive in random order. The sum is bit-identical to the sum of
    their decoded values (S4 fixed-sum-tree).
    """
    elements = 300
    parts: list[codecs.Values | None] = []
    for rank, codec in enumerate(kinds):
        values = np.random.default_rng(rank).standard_normal(elements, dtype=np.float32)
        parts.append(None if codec is None else codecs.received(codec, encode(codec, values), elements))
    total, reference = TreeSum(len(kinds)), TreeSum(len(kinds))
    for rank in range(len(kinds)):
        part = parts[rank]
        reference.add(rank, None if part is None else codecs.floats(part).copy())
    order = list(range(len(kinds)))
    random.shuffle(order)
    before = [bytes(part.payload) for part in parts if isinstance(part, Encoded)]
    for rank in order:
        total.add(rank, parts[rank])
    out, expected = np.empty(elements, np.float32), np.empty(elements, np.float32)
    assert total.finish(out).tobytes() == reference.finish(expected).tobytes()
    assert [bytes(part.payload) for part in parts if isinstance(part, Encoded)] == before


def test_sums_are_not_rounded_to_the_codec() -> None:
    """Adding the bf16 values 1 and 2^-8 gives the exact fp32 sum, which bf16 cannot represent."""
    encoded: list[Any] = [
        codecs.received(Codec.BF16, encode(Codec.BF16, floats(number)), 1) for number in (1.0, 2.0**-8)
    ]
    total = TreeSum(2)
    for rank, part in enumerate(encoded):
        total.add(rank, part)
    assert total.finish(np.empty(1, np.float32)).tolist() == [1.00390625]
    assert tree_sum([floats(1.0), floats(2.0**-8)]).tolist() == [1.00390625]


# --- limits and names -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("codec", "width"), [(Codec.FP32, 4), (Codec.BF16, 2), (Codec.FP16, 2)])
@pytest.mark.parametrize("size_error", [-1, 1, -1000])
def test_wrong_payload_size_is_rejected_with_both_sizes(codec: Codec, width: int, size_error: int) -> None:
    size = 1000 * width + size_error
    with pytest.raises(Refusal) as caught:
        decode(codec, bytes(size), 1000)
    assert (caught.value.code, caught.value.field) == ("INVALID_ARGUMENT", "payload")
    for part in (f"{1000 * width} bytes", f"{size} bytes", codec.name):
        assert part in caught.value.message


@pytest.mark.parametrize("codec", [0, 4, 77, -1])
def test_unknown_codec_error_lists_the_valid_codecs(codec: int) -> None:
    with pytest.raises(Refusal) as caught:
        check_size(codec, 4, 1)
    assert (caught.value.code, caught.value.field, caught.value.expected) == (
        "INVALID_ARGUMENT",
        "codec",
        "one of FP32, BF16, FP16",
    )


@pytest.mark.parametrize("codec", tuple(Codec))
def test_oversized_payload_is_rejected_before_decoding(codec: Codec) -> None:
    bytes_max = codecs.payload_bytes(codec, BLOCK_BYTES_MAX // 4)
    check_bound(codec, bytes_max)
    with pytest.raises(Refusal) as caught:
        check_bound(codec, bytes_max + 1)
    assert (caught.value.reason, caught.value.code) == (Reason.TOO_LARGE, "INVALID_ARGUMENT")
    assert codec.name in caught.value.message


def test_encode_rejects_float64_and_strided_arrays() -> None:
    for wrong in (np.zeros(4), np.zeros(8, np.float32)[::2]):
        with pytest.raises(ValueError, match="cannot encode"):
            encode(Codec.BF16, wrong)


@pytest.mark.parametrize("codec", tuple(Codec))
def test_largest_value_round_trips_and_larger_values_overflow(codec: Codec) -> None:
    largest = floats(LARGEST[codec])
    assert codecs.first_beyond(codec, largest) is None
    assert decode(codec, bytes(encode(codec, largest)), 1)[0] == LARGEST[codec]
    if codec is not Codec.FP32:
        step = Fraction(2) ** (SHAPES[codec][2] - SHAPES[codec][0] + 1)
        assert codecs.first_beyond(codec, floats(float(Fraction(LARGEST[codec]) + step / 2))) == 0


def test_codec_names_and_aliases_are_parsed() -> None:
    """Names, aliases and enum members are accepted. Any other value raises an error that lists the valid names."""
    assert [codec_named(name) for name in ("fp32", "bf16", "fp16", "bfloat16", Codec.FP16)] == [
        Codec.FP32,
        Codec.BF16,
        Codec.FP16,
        Codec.BF16,
        Codec.FP16,
    ]
    for wrong in ("int8", "", "BF16 ", 2, None):
        with pytest.raises(ValueError, match="'fp32', 'bf16', 'fp16'"):
            codec_named(wrong, "log_codec")  # type: ignore[arg-type]
