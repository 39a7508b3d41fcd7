"""Tests that gradients reach the host complete and bit-identical to NumPy, even if their kernels are pending."""

from __future__ import annotations

import gc
from typing import Any

import numpy as np
import pytest

from paramserver.errors import InvalidArgument
from paramserver.numerics.codecs import Codec, Encoded, encode, floats
from paramserver.worker.device.kernels import LIMITS
from paramserver.worker.device.outgoing import Outgoing
from tests.softgpu import control
from tests.unit.worker.device.helpers import (
    GPU_KINDS,
    KINDS,
    Foreign,
    counted,
    device_of,
    late,
    layout_of,
    random_gradients,
)

SHAPES = {"a": (40, 50), "b": (3000,), "c": (1,), "d": (2, 3, 4), "e": (5000,)}
BUCKET_BYTES = 4096
CODECS = list(Codec)


def expected(codec: Codec, gradients: dict[str, np.ndarray]) -> bytes:
    flat = np.concatenate([gradients[name].reshape(-1).astype(np.float32) for name in SHAPES])
    return bytes(encode(codec, flat))


def raw_bytes(values: Any) -> bytes:
    return (values.shorts if isinstance(values, Encoded) else values).tobytes()


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("kind", KINDS)
def test_gradients_put_in_backward_order_match_numpy(kind: str, codec: Codec) -> None:
    """Each tensor is passed while its kernel is pending. Three steps reuse the same buffers, with one gather kernel
    per bucket.
    """
    with device_of(kind) as device:
        out = Outgoing(layout_of(SHAPES), codec, device.backend(), bucket_bytes=BUCKET_BYTES)
        for step in range(3):
            gradients = random_gradients(SHAPES, step)
            for name in reversed(SHAPES):
                out.put(name, late(device, gradients[name]))
            staged = out.take()
            assert raw_bytes(staged.values) == expected(codec, gradients)
            assert staged.beyond is None
        if counted(device):
            assert control.count("pageable copy") == 0
            assert control.count("queue gather") == 3 * len(out._buckets) == 9


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("kind", KINDS)
def test_put_all_gathers_every_tensor_with_one_kernel(kind: str, codec: Codec) -> None:
    """Gradients are passed to `put_all` in reverse order for two steps. The encoded bytes are correct, and each step
    launches one gather kernel.
    """
    with device_of(kind) as device:
        out = Outgoing(layout_of(SHAPES), codec, device.backend(), bucket_bytes=BUCKET_BYTES)
        for step in range(2):
            gradients = random_gradients(SHAPES, step)
            out.put_all({name: late(device, gradients[name]) for name in reversed(SHAPES)})
            assert raw_bytes(out.take().values) == expected(codec, gradients)
            if counted(device):
                assert control.count("queue gather") == step + 1


@pytest.mark.parametrize("kind", KINDS[:2])
def test_downloads_overlap_the_backward_pass(kind: str) -> None:
    """The download of the last layers is queued before the first layers' gradients exist."""
    with device_of(kind) as device:
        out = Outgoing(layout_of(SHAPES), Codec.BF16, device.backend(), bucket_bytes=BUCKET_BYTES)
        gradients = random_gradients(SHAPES)
        out.put("e", late(device, gradients["e"]))
        out.put("d", late(device, gradients["d"]))
        out.put("c", late(device, gradients["c"]))
        if counted(device):
            assert control.count("queue download") == 1
            assert control.count("run download") == 0
        out.put("b", late(device, gradients["b"]))
        out.put("a", late(device, gradients["a"]))
        assert raw_bytes(out.take().values) == expected(Codec.BF16, gradients)


@pytest.mark.parametrize("kind", GPU_KINDS)
def test_take_waits_for_gradients_from_every_stream(kind: str) -> None:
    """Each gradient is produced on its own non-blocking CUDA stream. `take()` returns the final values of all of
    them.
    """
    with device_of(kind) as device:
        cuda = device.xp.cuda
        out = Outgoing(layout_of(SHAPES), Codec.FP32, device.backend(), bucket_bytes=1 << 20)
        gradients = random_gradients(SHAPES)
        streams = [cuda.Stream(non_blocking=True) for _ in SHAPES]
        for name, stream in zip(SHAPES, streams, strict=True):
            with stream:
                out.put(name, late(device, gradients[name]))
        assert raw_bytes(out.take().values) == expected(Codec.FP32, gradients)


@pytest.mark.cupy
def test_gradients_are_kept_alive_until_they_are_read() -> None:
    """The caller drops each gradient right after `put`. The result is intact, and `take` releases the references."""
    with device_of("cupy") as device:
        out = Outgoing(layout_of(SHAPES), Codec.FP32, device.backend(), bucket_bytes=BUCKET_BYTES)
        gradients = random_gradients(SHAPES)
        for name in SHAPES:
            array = late(device, gradients[name])
            out.put(name, array)
            del array
            gc.collect()
        assert raw_bytes(out.take().values) == expected(Codec.FP32, gradients)
        assert not out._arrays


@pytest.mark.parametrize("kind", KINDS)
def test_gradients_of_any_dtype_and_stride_are_unscaled_in_float32(kind: str) -> None:
    """Transposed float16, float64 and float32 gradients are converted to float32 before the loss scale is removed."""
    with device_of(kind) as device:
        out = Outgoing(layout_of(SHAPES), Codec.FP32, device.backend(), bucket_bytes=BUCKET_BYTES)
        out.factor = 2.0**-10
        gradients: dict[str, np.ndarray] = random_gradients(SHAPES)
        gradients |= {"a": gradients["a"].astype(np.float16), "b": gradients["b"].astype(np.float64)}
        on_device = {name: device.from_host(array) for name, array in gradients.items()}
        turned = device.from_host(np.ascontiguousarray(gradients["a"].T)).T
        assert not turned.flags.c_contiguous
        for name in SHAPES:
            out.put(name, turned if name == "a" else on_device[name])
        scaled = {name: array.astype(np.float32) * np.float32(2.0**-10) for name, array in gradients.items()}
        assert raw_bytes(out.take().values) == expected(Codec.FP32, scaled)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("codec", "value"),
    [(Codec.FP32, np.inf), (Codec.FP16, 65520.0), (Codec.BF16, np.nan), (Codec.BF16, -3.4e38)],
)
def test_first_non_finite_element_is_found_on_the_device(kind: str, codec: Codec, value: float) -> None:
    """Three elements are not finite in the codec. The first one's index and value are reported."""
    with device_of(kind) as device:
        out = Outgoing(layout_of(SHAPES), codec, device.backend(), bucket_bytes=BUCKET_BYTES)
        for bad in (True, False):  # The next step must not report it again.
            gradients = random_gradients(SHAPES)
            if bad:
                gradients["b"][7] = gradients["b"][2999] = gradients["e"][0] = value
            for name in reversed(SHAPES):
                out.put(name, late(device, gradients[name]))
            staged = out.take()
            if bad:
                place, reported = staged.beyond
                assert place == 2007
                assert np.array_equal(reported, np.float32(value), equal_nan=True)
            else:
                assert staged.beyond is None


@pytest.mark.parametrize("kind", KINDS)
def test_frozen_tensors_are_zeros_and_not_waited_for(kind: str) -> None:
    """`take` succeeds without the frozen tensors and fills them with zeros. Passing a gradient for one is an error."""
    with device_of(kind) as device:
        out = Outgoing(layout_of(SHAPES), Codec.BF16, device.backend(), {"b", "e"}, bucket_bytes=BUCKET_BYTES)
        gradients = random_gradients(SHAPES)
        for name in ("a", "c", "d"):
            out.put(name, late(device, gradients[name]))
        zeros = {name: np.zeros_like(gradients[name]) for name in ("b", "e")}
        assert raw_bytes(out.take().values) == expected(Codec.BF16, {**gradients, **zeros})
        with pytest.raises(InvalidArgument, match=r"tensor 'b': expected no gradient, because it is frozen"):
            out.put("b", gradients["b"])


@pytest.mark.parametrize("kind", KINDS)
def test_invalid_calls_raise_and_keep_earlier_gradients(kind: str) -> None:
    """After one valid `put`, several invalid calls raise errors that name the cause. The step can still be
    completed.
    """
    with device_of(kind) as device:
        out = Outgoing(layout_of(SHAPES), Codec.FP32, device.backend(), bucket_bytes=BUCKET_BYTES)
        gradients = random_gradients(SHAPES)
        out.put("a", late(device, gradients["a"]))
        for name, value, pattern in (
            ("x", gradients["a"], "tensor 'x': expected a tensor of the model, received an unknown one"),
            ("a", gradients["a"], "tensor 'a': its gradient was passed twice in one step"),
            ("b", np.zeros(3, np.float32), r"tensor 'b': expected shape \(3000,\), received shape \(3,\)"),
            (
                "b",
                np.zeros(3000, np.int32),
                "tensor 'b': expected bfloat16, float16, float32 or float64, received int32",
            ),
            ("b", object(), "tensor 'b': expected an array of floats, received object"),
        ):
            with pytest.raises(InvalidArgument, match=pattern):
                out.put(name, value)
        with pytest.raises(InvalidArgument, match=r"tensor 'b': expected shape \(3000,\), received nothing; tensor"):
            out.take()
        with pytest.raises(InvalidArgument, match="had added some"):
            out.put_all(gradients)
        for name in ("b", "c", "d", "e"):
            out.put(name, late(device, gradients[name]))
        assert raw_bytes(out.take().values) == expected(Codec.FP32, gradients)


@pytest.mark.parametrize("kind", KINDS)
def test_discarded_gradients_do_not_affect_the_next_step(kind: str) -> None:
    """A partial step that contains NaN is discarded. The next step is correct and reports no non-finite value."""
    with device_of(kind) as device:
        out = Outgoing(layout_of(SHAPES), Codec.FP16, device.backend(), bucket_bytes=BUCKET_BYTES)
        wrong = random_gradients(SHAPES, 9)
        wrong["e"][:] = np.nan
        for name in ("e", "d"):
            out.put(name, late(device, wrong[name]))
        out.discard()
        assert not out.begun
        gradients = random_gradients(SHAPES)
        for name in SHAPES:
            out.put(name, late(device, gradients[name]))
        staged = out.take()
        assert raw_bytes(staged.values) == expected(Codec.FP16, gradients)
        assert staged.beyond is None


@pytest.mark.parametrize("kind", GPU_KINDS)
def test_discard_waits_for_kernels_before_freeing_gradients(kind: str) -> None:
    """The caller reuses a gradient's memory after `discard`. The kernel that reads it must have finished."""
    with device_of(kind) as device:
        out = Outgoing(layout_of(SHAPES), Codec.FP32, device.backend(), bucket_bytes=BUCKET_BYTES)
        out.put("a", late(device, random_gradients(SHAPES)["a"]))
        out.discard()
        assert out._backend.work.done
        assert not device.xp.zeros(SHAPES["a"], np.float32).get().any()


@pytest.mark.parametrize("kind", GPU_KINDS)
def test_address_table_is_not_overwritten_while_in_use(kind: str) -> None:
    """Three gathers with different arrays are queued back to back. Each reads its own arrays."""
    with device_of(kind) as device:
        backend = device.backend()
        group = backend.group([slice(0, 3), slice(3, 5)])
        first, flats, kept = backend.zeros(1, np.uint64), [], []
        for step in range(3):
            kept.append([device.from_host(np.full(n, 10 * step + n, np.float32)) for n in (3, 2)])
            flats.append(backend.zeros(5, np.float32))
            backend.after(backend.caller())
            group.gather(kept[-1], flats[-1], 1.0, LIMITS[Codec.FP32], first)
        backend.wait()
        assert [device.to_host(flat).tolist() for flat in flats] == [
            [10 * step + 3] * 3 + [10 * step + 2] * 2 for step in range(3)
        ]


@pytest.mark.cupy
@pytest.mark.softgpu
def test_ten_thousand_tensors_need_one_kernel_and_one_table_upload() -> None:
    """Two steps pass the same arrays. Each launches one gather kernel, and only the first uploads the tensor table."""
    shapes = {f"t{number}": (number % 7 + 1,) for number in range(10_000)}
    with device_of("cupy") as device:
        out = Outgoing(layout_of(shapes), Codec.BF16, device.backend())
        memory = random_gradients(shapes)
        arrays = layout_of(shapes).unflatten(device.from_host(np.concatenate(list(memory.values()))))
        for _ in range(2):
            uploads = control.count("queue upload")
            out.put_all(arrays)
            flat = np.concatenate(list(memory.values()))
            assert raw_bytes(out.take().values) == bytes(encode(Codec.BF16, flat))
        assert control.count("queue gather") == 2
        assert control.count("queue upload") == uploads


@pytest.mark.cupy
def test_compiled_kernels_stage_gradients_correctly() -> None:
    """The kernels encode with each codec and locate an infinite value."""
    with device_of("cupy") as device:
        for codec in CODECS:
            out = Outgoing(layout_of(SHAPES), codec, device.backend(), bucket_bytes=BUCKET_BYTES)
            gradients = random_gradients(SHAPES)
            gradients["d"][1, 1, 1] = np.inf
            for name in reversed(SHAPES):
                out.put(name, late(device, gradients[name]))
            staged = out.take()
            assert raw_bytes(staged.values) == expected(codec, gradients)
            assert staged.beyond == (2000 + 3000 + 1 + 17, np.float32(np.inf))


@pytest.mark.cupy
def test_dlpack_gpu_arrays_and_host_arrays_can_be_mixed() -> None:
    """One gradient is a NumPy array, and the others are GPU arrays exposed through DLPack. The gathered bytes are
    correct.
    """
    with device_of("cupy") as device:
        out = Outgoing(layout_of(SHAPES), Codec.FP32, device.backend(), bucket_bytes=BUCKET_BYTES)
        gradients = random_gradients(SHAPES)
        for name in SHAPES:
            array = late(device, gradients[name])
            out.put(name, gradients[name] if name == "c" else Foreign(array))
        assert raw_bytes(out.take().values) == expected(Codec.FP32, gradients)


@pytest.mark.cupy
def test_bfloat16_of_other_libraries_is_gathered_exactly() -> None:
    """One gradient arrives as bfloat16 through DLPack. The compiled kernel converts it to float32 without changing
    its values.
    """
    with device_of("cupy") as device:
        out = Outgoing(layout_of(SHAPES), Codec.FP32, device.backend(), bucket_bytes=BUCKET_BYTES)
        gradients = random_gradients(SHAPES)
        bits = np.frombuffer(encode(Codec.BF16, gradients["b"]), np.uint16).copy()
        for name in SHAPES:
            out.put(name, Foreign(late(device, bits), bfloat16=True) if name == "b" else late(device, gradients[name]))
        exact = floats(Encoded(Codec.BF16, bits))
        assert raw_bytes(out.take().values) == expected(Codec.FP32, {**gradients, "b": exact})
