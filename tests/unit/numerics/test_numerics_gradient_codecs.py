"""The int8 and topk gradient codecs: accuracy per group of elements, and rejection of malformed payloads."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.common.checksum import digest
from paramserver.common.errors import Reason, Refusal
from paramserver.numerics import codecs
from paramserver.numerics.codecs import Codec
from paramserver.numerics.gradient_codecs import (
    GROUP,
    ONE_OF,
    check_bound,
    encode,
    known,
    payload_bytes,
    received,
)
from paramserver.numerics.types import BLOCK_BYTES_MAX, GradientCodec
from tests.unit.seeded import SEEDED

BOTH = tuple(GradientCodec)
SIZES = [1, 31, 33, GROUP - 1, GROUP, GROUP + 1, 5 * GROUP + 77, codecs.PIECE_ELEMENTS + GROUP + 5]


def numbers(elements: int, seed: int = 1) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(elements, dtype=np.float32)


def round_trip(codec: GradientCodec, values: np.ndarray) -> np.ndarray:
    return codecs.floats(received(codec, encode(codec, values), values.size))


def groups(values: np.ndarray) -> list[np.ndarray]:
    return [values[start : start + GROUP] for start in range(0, values.size, GROUP)]


@pytest.mark.parametrize("elements", SIZES)
def test_int8_error_is_at_most_half_a_quantization_step(elements: int) -> None:
    """Each group has its own scale, so the error is at most 1/254 of the largest magnitude in that group."""
    values = numbers(elements) * np.repeat(np.float32(10) ** np.arange(-(-elements // GROUP)) % 30, GROUP)[:elements]
    values = values.astype(np.float32)
    for before, after in zip(groups(values), groups(round_trip(GradientCodec.INT8, values)), strict=True):
        largest = np.abs(before).max()
        assert np.abs(after - before).max() <= largest / 127 * 0.5001
        assert np.abs(after).max() == pytest.approx(largest, rel=1e-6)


@pytest.mark.parametrize("elements", SIZES)
def test_topk_keeps_the_largest_of_each_group_as_bf16(elements: int) -> None:
    """One in every `ONE_OF` elements of a group survives the round trip. These are the largest by magnitude, rounded
    to bf16.
    """
    values = numbers(elements)
    for before, after in zip(groups(values), groups(round_trip(GradientCodec.TOPK, values)), strict=True):
        kept = np.flatnonzero(after)
        assert kept.size == -(-before.size // ONE_OF)
        dropped = np.delete(np.abs(before), kept)
        assert np.abs(before[kept]).min() >= dropped.max(initial=0) * (1 - 2**-13)
        rounded = codecs.decode(Codec.BF16, bytes(codecs.encode(Codec.BF16, before[kept].copy())), kept.size)
        assert after[kept].tolist() == rounded.tolist()


@pytest.mark.parametrize(
    ("codec", "expected"),
    [
        (GradientCodec.INT8, "b6539f566876eebdd45d0fd8c319160f"),
        (GradientCodec.TOPK, "6b0ea9145d5c3d226cd17af5e39b6ded"),
    ],
)
def test_equal_floats_give_equal_bytes_on_every_machine(codec: GradientCodec, expected: str) -> None:
    """A fixed input encodes to a recorded digest. The input has equal magnitudes, so tie-breaking is covered too."""
    values = ((np.arange(3 * GROUP + 100) * 2654435761 % 1009).astype(np.float32) - 504) / 64
    assert digest([bytes(encode(codec, values))]).hex() == expected


@pytest.mark.parametrize("codec", BOTH)
@settings(SEEDED)
@given(st.lists(st.floats(width=32, allow_nan=False, allow_infinity=False), min_size=1, max_size=70))
def test_finite_values_stay_finite_and_never_flip_sign(codec: GradientCodec, values: list[float]) -> None:
    before = np.clip(np.array(values, np.float32), -codecs.LARGEST[Codec.BF16], codecs.LARGEST[Codec.BF16])
    after = round_trip(codec, before)
    assert np.isfinite(after).all()
    assert (after * np.sign(before) >= 0).all()


@pytest.mark.parametrize("largest", [np.finfo(np.float32).max, 1e-45, 1.9e-43, 0.0])
def test_int8_stays_finite_for_extreme_values(largest: float) -> None:
    after = round_trip(GradientCodec.INT8, np.array([largest, -largest, 0], np.float32))
    assert np.isfinite(after).all()
    assert after[2] == 0


@pytest.mark.parametrize("codec", BOTH)
@pytest.mark.parametrize("wrong", [np.nan, np.inf, -np.inf])
def test_non_finite_value_stays_detectable_and_affects_only_its_group(codec: GradientCodec, wrong: float) -> None:
    values = numbers(3 * GROUP)
    values[GROUP + 7] = wrong
    after = round_trip(codec, values)
    assert not codecs.finite(after)
    assert codecs.finite(after[:GROUP])
    assert codecs.finite(after[2 * GROUP :])


@pytest.mark.parametrize("codec", BOTH)
@pytest.mark.parametrize("size_error", [-1, 1, -4, 4, -1000])
def test_wrong_payload_size_is_rejected_with_both_sizes(codec: GradientCodec, size_error: int) -> None:
    size = payload_bytes(codec, 100_000)
    with pytest.raises(Refusal) as caught:
        received(codec, bytes(size + size_error), 100_000)
    assert (caught.value.code, caught.value.field) == ("INVALID_ARGUMENT", "payload")
    assert f"{size} bytes" in caught.value.message
    assert f"{size + size_error} bytes" in caught.value.message


@pytest.mark.parametrize("codec", [*Codec, *BOTH])
def test_oversized_payload_is_rejected_before_decoding(codec: Codec | GradientCodec) -> None:
    bytes_max = payload_bytes(codec, BLOCK_BYTES_MAX // 4)
    check_bound(codec, bytes_max)
    with pytest.raises(Refusal) as caught:
        check_bound(codec, bytes_max + 1)
    assert caught.value.reason is Reason.TOO_LARGE


@pytest.mark.parametrize(
    ("at", "place"),
    [(0, GROUP), (5, 0), (40, 65535), (33, 3)],
    ids=["beyond its group", "twice or not ascending", "far beyond", "beyond the end of the block"],
)
def test_topk_rejects_out_of_range_or_unordered_indexes(at: int, place: int) -> None:
    """One index in a valid top-k payload is overwritten with an invalid value. Decoding raises and states which
    indexes are allowed.
    """
    elements = GROUP + 3 * ONE_OF
    pairs = np.frombuffer(encode(GradientCodec.TOPK, numbers(elements)), "<u2").copy().reshape(-1, 2)
    if at == 33:
        pairs[34, 0] = 3 * ONE_OF
    else:
        pairs[min(at, len(pairs) - 1), 0] = place
    with pytest.raises(Refusal, match="ascending indexes below 1024"):
        received(GradientCodec.TOPK, pairs.tobytes(), elements)


def test_unknown_codec_error_lists_the_valid_codecs() -> None:
    assert [known(number) for number in range(1, 6)] == [*Codec, *GradientCodec]
    with pytest.raises(Refusal, match="one of FP32, BF16, FP16, INT8, TOPK"):
        known(6)
