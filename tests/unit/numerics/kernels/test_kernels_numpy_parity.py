"""The C extension and NumPy give bit-identical results (S13 deterministic-arithmetic)."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.common.checksum import crc32c
from paramserver.numerics import codecs, gradient_codecs, kernels
from paramserver.numerics.codecs import SCHEMES, Codec
from paramserver.numerics.norms import norm_of
from paramserver.numerics.optimizers import OPTIMIZERS, OptimizerSpec
from paramserver.numerics.optimizers.interface import Checksum, Update
from paramserver.numerics.types import GradientCodec
from paramserver.server.known_answers import check_arithmetic
from tests.unit.numerics.kernels.inputs import cases, floats, placed, same_with_numpy, values

pytestmark = pytest.mark.usefixtures("native")
EXAMPLES = [example for kind in OPTIMIZERS.values() for example in kind.examples()]


def test_known_answers_match_with_and_without_the_extension(monkeypatch: pytest.MonkeyPatch) -> None:
    check_arithmetic()
    monkeypatch.setattr(kernels, "native", None)
    check_arithmetic()


@pytest.mark.parametrize("optimizer", EXAMPLES, ids=lambda optimizer: optimizer.kind)
def test_optimizer_updates_match_numpy(optimizer: OptimizerSpec) -> None:
    """Random updates, in place or not, give bit-identical weights and state. The AVX kernels also return the correct
    checksum.
    """

    def run(draw: np.random.Generator, size: int) -> Any:
        slots = tuple(floats(draw, size) for _ in optimizer.slots)
        update = Update(
            weights=floats(draw, size),
            gradient=values(draw, size),
            count=[1, 3, 4, 2.7182, 1 + 1e-12, 1e60][draw.integers(6)],
            slots=slots,
            scalars=optimizer.scalars_after(int(draw.integers(100))),
            out=floats(draw, size),
            slots_out=slots if draw.integers(2) else tuple(floats(draw, size) for _ in slots),
            learning_rate=[None, 0.0, 0.3][draw.integers(3)],
            checksum=(checksum := Checksum()),
        )
        scalars = optimizer.update(update)
        assert checksum.crc == (crc32c(update.out.tobytes()) if kernels.in_use().startswith("avx") else None)
        return scalars, [array.tobytes() for array in (update.weights, update.out, *slots, *update.slots_out)]

    same_with_numpy(run)


@pytest.mark.parametrize("scale", [1, 70])
def test_norms_match_numpy(scale: int) -> None:
    def run(draw: np.random.Generator, size: int) -> list[str]:
        plain = placed(draw, draw.standard_normal(size * scale, np.float32))
        return [norm_of(array).hex() for array in (plain, plain * np.float32(1e30), floats(draw, size))]

    same_with_numpy(run)


def test_sums_match_numpy() -> None:
    """Blocks in any codec give bit-identical sums, even when the output is one of the inputs."""

    def run(draw: np.random.Generator, size: int) -> bytes:
        left, right = values(draw, size), values(draw, size)
        out = [left, right, None][draw.integers(3)]
        out = out if isinstance(out, np.ndarray) else floats(draw, size)
        codecs.add(left, right, out)
        return out.tobytes()

    same_with_numpy(run)


def test_a_sum_reports_its_peak_and_checksum(native: Any) -> None:
    for draw, size in cases():
        out = floats(draw, size)
        peak, crc = codecs.add(values(draw, size), values(draw, size), out, checksum=True)
        np.testing.assert_equal(peak, np.abs(out).max(initial=0))
        assert crc == (None if native.selected() == "baseline" else crc32c(out.tobytes()))


def test_scan_returns_checksum_and_finiteness() -> None:
    """The checksum is correct for every payload. An int8 or truncated payload is never reported as finite."""
    for draw, size in cases():
        block = values(draw, size)
        codec, array = codecs.raw(block)
        payload = array.view(np.uint8).data
        assert codecs.scan(codec, payload) == (crc32c(payload), np.isfinite(codecs.floats(block)).all())
        assert codecs.scan(GradientCodec.INT8, payload) == (crc32c(payload), False)
        if size:
            assert codecs.scan(codec, payload[1:]) == (crc32c(payload[1:]), False)


def test_range_checks_match_numpy() -> None:
    def run(draw: np.random.Generator, size: int) -> Any:
        block = floats(draw, size)
        return codecs.finite(values(draw, size)), [codecs.first_beyond(codec, block) for codec in Codec]

    same_with_numpy(run)


@pytest.mark.parametrize("codec", [*SCHEMES, *GradientCodec], ids=lambda codec: codec.name)
def test_encoding_matches_numpy(codec: Codec | GradientCodec) -> None:
    same_with_numpy(lambda draw, size: bytes(gradient_codecs.encode(codec, floats(draw, size + 1))))


def test_int8_scale_of_zeros_is_positive(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (kernels.native, None):
        monkeypatch.setattr(kernels, "native", module)
        for zero in (0.0, -0.0):
            assert bytes(gradient_codecs.encode(GradientCodec.INT8, np.full(5, zero, np.float32))) == bytes(9)


@pytest.mark.parametrize("codec", [*SCHEMES, GradientCodec.INT8], ids=lambda codec: codec.name)
def test_decoding_arbitrary_bytes_matches_numpy(codec: Codec | GradientCodec) -> None:
    def run(draw: np.random.Generator, size: int) -> bytes:
        payload = placed(draw, draw.integers(0, 256, gradient_codecs.payload_bytes(codec, size), np.uint8))
        return codecs.floats(gradient_codecs.received(codec, payload.data, size)).tobytes()

    same_with_numpy(run)


def test_strided_and_float64_arrays_fall_back_to_numpy() -> None:
    strided = np.arange(20, dtype=np.float32)[::2]
    codecs.add(strided, strided, strided)
    assert strided.tolist() == list(range(0, 40, 4))
    assert not codecs.finite(np.array([1.0, np.inf]))
    assert codecs.finite(np.array([1e300]))


@pytest.mark.parametrize("codec", SCHEMES, ids=lambda codec: codec.name)
def test_encoding_matches_numpy_at_every_rounding_boundary(codec: Codec, monkeypatch: pytest.MonkeyPatch) -> None:
    high = np.arange(1 << 20, dtype=np.uint32) << np.uint32(12)
    block = np.concatenate([high, high + np.uint32(1), high + np.uint32(0xFFF)]).view(np.float32)
    encoded = bytes(codecs.encode(codec, block))
    monkeypatch.setattr(kernels, "native", None)
    equal = encoded == bytes(codecs.encode(codec, block))
    assert equal
