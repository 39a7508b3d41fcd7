"""Tests that the kernels are bit-identical to the CPU codecs."""

from __future__ import annotations

import numpy as np
import pytest

from benchmarks.gpu.checks import hard_floats, same
from paramserver.numerics.codecs import Codec, Encoded, encode, first_beyond, floats
from paramserver.worker.device import kernels

THREADS = kernels.THREADS
NAMES = {Codec.BF16: "bf16", Codec.FP16: "fp16"}


def run(name: str, blocks: int, *arguments: object) -> None:
    """Run a kernel on copies of the NumPy arrays among its arguments, and copy them back."""
    import cupy

    given = [cupy.asarray(one) if isinstance(one, np.ndarray) else one for one in arguments]
    cupy.RawModule(code=kernels.SOURCE).get_function(name)((blocks,), (THREADS,), tuple(given))
    for host, array in zip(arguments, given, strict=True):
        if isinstance(host, np.ndarray):
            array.get(out=host)


@pytest.mark.cupy
@pytest.mark.parametrize("codec", NAMES)
@pytest.mark.parametrize("shift", [0, 3])
def test_encode_kernel_matches_the_cpu_codec(codec: Codec, shift: int) -> None:
    """Edge-case floats encode identically in aligned and unaligned ranges. Memory outside the range is untouched."""
    values = hard_floats()
    start, stop = shift, values.size - shift
    result = np.full(values.size, 0xA5A5, np.uint16)
    run(f"encode_{NAMES[codec]}", kernels.blocks(start, stop), values, result, np.uint64(start), np.uint64(stop))
    assert result[start:stop].tobytes() == bytes(encode(codec, values[start:stop].copy()))
    assert (result[:start] == 0xA5A5).all()
    assert (result[stop:] == 0xA5A5).all()


@pytest.mark.cupy
@pytest.mark.parametrize("codec", NAMES)
def test_decode_kernel_matches_the_cpu_codec_for_all_values(codec: Codec) -> None:
    shorts = np.arange(2**16, dtype=np.uint16)
    result = np.empty(2**16, np.float32)
    start, stop = 0, result.size
    run(f"decode_{NAMES[codec]}", kernels.blocks(start, stop), shorts, result, np.uint64(start), np.uint64(stop))
    assert result.tobytes() == floats(Encoded(codec, shorts)).tobytes()


class Table:
    """The tensor table that the `gather` and `scatter` kernels take as arguments."""

    def __init__(self, tensors: list[np.ndarray]) -> None:
        import cupy

        self.tensors = list(map(cupy.asarray, tensors))
        sizes = [tensor.size for tensor in tensors]
        offsets = np.concatenate([[0], np.cumsum(sizes)[:-1]])
        tensor_indexes, start = kernels.pieces(sizes)
        self.arrays = (
            np.array([tensor.data.ptr for tensor in self.tensors], np.uint64),
            np.array([kernels.KINDS[tensor.dtype] for tensor in tensors], np.int32),
            offsets.astype(np.uint64),
            np.array(sizes, np.uint64),
            tensor_indexes,
            start,
        )
        self.blocks, self.elements = len(tensor_indexes), sum(sizes)


def tensors() -> list[np.ndarray]:
    random = np.random.default_rng(2)
    halves = np.arange(2**16, dtype=np.uint16).view(np.float16)
    sizes = (1, 5, kernels.PIECE, kernels.PIECE + 1, 3 * kernels.PIECE - 7)
    result = [random.standard_normal(size).astype(kind) for size in sizes for kind in (np.float32, np.float64)]
    doubles = [1e300, 1e-300, -1e-46, 1e-40, -3e-39, np.inf, np.nan, 1 + 2.0**-24, 1 + 3 * 2.0**-24]
    return [*result, halves, np.array(doubles), hard_floats()]


@pytest.mark.cupy
@pytest.mark.parametrize("factor", [1.0, 2.0**-15])
def test_gather_matches_numpy(factor: float) -> None:
    """Gathering and scaling match NumPy even for denormals, which CuPy's compiler flushes by default. The kernel
    also finds the first value that fp16 cannot represent.
    """
    inputs = tensors()
    table = Table(inputs)
    flat, first = np.empty(table.elements, np.float32), np.array([kernels.NOTHING], np.uint64)
    limit = kernels.LIMITS[Codec.FP16]
    run("gather", table.blocks, *table.arrays, flat, np.float32(factor), np.uint32(limit), first, np.uint32(0))
    with np.errstate(all="ignore"):
        expected = np.concatenate([tensor.astype(np.float32) for tensor in inputs])
        expected = expected * np.float32(factor) if factor != 1 else expected
    assert same(flat, expected)
    assert first[0] == first_beyond(Codec.FP16, expected)


@pytest.mark.cupy
def test_scatter_converts_to_each_tensor_dtype() -> None:
    """Float32 values are scattered into float64, float32, float16 and bfloat16 tensors. Each matches the CPU
    conversion.
    """
    flat = hard_floats()
    kinds = (np.float64, np.float32, np.float16, np.uint16)
    outputs = [np.zeros(flat.size, kind) for kind in kinds]
    table, source = Table(outputs), np.tile(flat, len(kinds))
    run("scatter", table.blocks, *table.arrays, source)
    outputs = [tensor.get() for tensor in table.tensors]
    with np.errstate(all="ignore"):
        for array in outputs[:3]:
            assert same(array, flat.astype(array.dtype))
    assert outputs[3].tobytes() == bytes(encode(Codec.BF16, flat))


@pytest.mark.cupy
def test_gather_widens_every_bfloat16_value_exactly() -> None:
    shorts = np.arange(2**16, dtype=np.uint16)
    table = Table([shorts])
    flat, first = np.empty(shorts.size, np.float32), np.array([kernels.NOTHING], np.uint64)
    run(
        "gather",
        table.blocks,
        *table.arrays,
        flat,
        np.float32(1),
        np.uint32(kernels.LIMITS[Codec.BF16]),
        first,
        np.uint32(0),
    )
    assert flat.tobytes() == floats(Encoded(Codec.BF16, shorts)).tobytes()


def test_codec_limit_is_the_smallest_magnitude_that_overflows() -> None:
    for codec, limit in kernels.LIMITS.items():
        beyond, below = np.array([limit, limit - 1], np.uint32).view(np.float32)
        assert first_beyond(codec, np.array([below, -beyond], np.float32)) == 1
        assert first_beyond(codec, np.array([below, -below], np.float32)) is None


def test_kernel_source_matches_python_constants() -> None:
    assert f"#define PIECE {kernels.PIECE}ull" in kernels.SOURCE


def test_grid_is_the_smallest_that_covers_all_elements() -> None:
    for start, stop in ((0, 1), (0, 1024), (0, 1025), (3, 1025), (1023, 1025), (4, 4 + 1024), (0, 0)):
        count = kernels.blocks(start, stop)
        assert start // 4 + count * THREADS >= -(-stop // 4)
        assert start // 4 + (count - 1) * THREADS < -(-stop // 4) or count == 0
