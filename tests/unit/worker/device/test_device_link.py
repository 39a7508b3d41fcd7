"""Tests training with GPU arrays on the fake cluster, including pending kernels and device failures.

A `Link` connects a model to a device. Its results must be bit-identical to training on the host.
"""

from __future__ import annotations

import gc
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from paramserver import errors
from paramserver.model.spec import NonFinite
from paramserver.numerics.codecs import Codec, decode, encode
from paramserver.numerics.optimizers import sgd
from paramserver.worker.api.link import Link
from paramserver.worker.device.scaling import LossScale
from tests.softgpu import control
from tests.unit.worker.client_time import skip_client_waits
from tests.unit.worker.device.helpers import (
    KINDS,
    Foreign,
    counted,
    device_of,
    failing_allocations,
    keep_busy,
    late,
    random_gradients,
)
from tests.unit.worker.fake import LEARNING_RATE, FakeCluster
from tests.unit.worker.helpers import BLOCKS, SHAPES, applied_once, client_of, initial, model_of, until

CODECS = [name.name.lower() for name in Codec]


def rounded(codec: str, array: np.ndarray) -> np.ndarray:
    parsed_codec = Codec[codec.upper()]
    flat = np.ascontiguousarray(array.reshape(-1))
    return decode(parsed_codec, bytes(encode(parsed_codec, flat)), flat.size).reshape(array.shape)


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("kind", KINDS)
def test_training_through_a_link_is_bit_identical_to_the_host(kind: str, codec: str) -> None:
    """Four steps run with and without a link. The payloads and final weights match, whether gradients are passed
    singly or together.
    """
    options: dict[str, Any] = {"codec": codec, "weights_codec": codec}
    cluster, plain = FakeCluster(), FakeCluster()
    with client_of(plain) as client:
        model = model_of(client, **options)
        expected = model.pull()
        for step in range(4):
            gradients = {name: array + expected[name] for name, array in random_gradients(SHAPES, step).items()}
            expected = model.push_pull(gradients, step=step).result()
    with device_of(kind) as device, client_of(cluster) as client:
        model = model_of(client, **options)
        link = Link(model, device)
        weights = link.pull()
        for step in range(4):
            # The gradients depend on the loaded weights, and their kernels are still pending.
            gradients = {name: device.to_host(weights[name]) for name in SHAPES}
            computed = {name: array + gradients[name] for name, array in random_gradients(SHAPES, step).items()}
            if step % 2:
                for name in reversed(SHAPES):
                    link[name] = late(device, computed[name])
                future = link.push_pull(step=step)
            else:
                future = link.push_pull({name: late(device, computed[name]) for name in SHAPES}, step=step)
            assert future.result().digest() == future.result().digest()
            weights = link.load()
        if counted(device):
            assert control.count("pageable copy") == 4 * len(SHAPES), "only the test's own calls of to_host"
        for name, array in expected.items():
            assert device.to_host(weights[name]).tobytes() == array.tobytes(), name
        assert future.result().digest() == expected.digest()
        assert future.result().version == 4
    assert applied_once(cluster, 4)
    assert [payload for *_, payload in sorted(cluster.payloads)] == [payload for *_, payload in sorted(plain.payloads)]


@pytest.mark.parametrize("kind", KINDS)
def test_zero_dimensional_tensor_is_trained(kind: str) -> None:
    """A scalar keeps its shape and is updated both through a link and through the model."""
    shapes: dict[str, tuple[int, ...]] = {"w": (4,), "scale": ()}
    ones = {name: np.ones(shape, np.float32) for name, shape in shapes.items()}
    with device_of(kind) as device, client_of(FakeCluster()) as client:
        model = client.model("scalar", shapes, optimizer=sgd(float(LEARNING_RATE)), rank=0, initial=ones)
        link = Link(model, device)
        for name, array in ones.items():
            link.put(name, late(device, array))
        link.push_pull().result()
        weights = model.push_pull({name: late(device, array) for name, array in ones.items()}).result()
        assert weights["scale"].shape == link.load()["scale"].shape == ()
        assert all(np.all(weights[name] == 1 - 2 * LEARNING_RATE) for name in shapes)


@pytest.mark.cupy
def test_resent_step_has_identical_bytes() -> None:
    """Three responses are lost and the leaders change. The step is resent unchanged from pinned memory and applied
    once (S12 encode-once).
    """
    cluster = FakeCluster()
    with device_of("cupy") as device, client_of(cluster) as client:
        model = model_of(client, codec="bf16")
        link = Link(model, device)
        link.pull()
        cluster.swallow_replies = 3
        first = len(cluster.payloads)
        gradients = random_gradients(SHAPES)
        future = link.push_pull({name: late(device, gradients[name]) for name in SHAPES})
        until(lambda: not cluster.swallow_replies)
        for group in (1, 2, 3):
            cluster.elect(group, group % 3 + 1)
        future.result()
        sent: dict[int, set[bytes]] = {}
        for block, _, payload in cluster.payloads[first:]:
            sent.setdefault(block, set()).add(payload)
        assert set(map(len, sent.values())) == {1}
    assert applied_once(cluster, 1)


@pytest.mark.cupy
def test_link_rejects_calls_while_a_step_is_in_flight() -> None:
    """`load`, `pull`, `push_pull` and `put` raise FailedPrecondition. `load` works again after the step completes."""
    cluster = FakeCluster()
    with device_of("cupy") as device, client_of(cluster) as client:
        model = model_of(client)
        link = Link(model, device)
        cluster.hold = True
        future = link.push_pull(random_gradients(SHAPES))
        for call in (link.load, link.pull, link.push_pull, lambda: link.put("a", None)):
            with pytest.raises(errors.FailedPrecondition, match="in flight"):
                call()
        with cluster.lock:
            cluster.hold = False
            cluster.set_view(cluster.models[1])
        future.result()
        link.load()


@pytest.mark.cupy
def test_put_is_rejected_during_an_open_step_or_after_close() -> None:
    """`Link.put` raises between the model's `begin` and `finish`, works afterwards, and raises again once the model
    is closed.
    """
    with device_of("cupy") as device, client_of(FakeCluster()) as client:
        model = model_of(client)
        link = Link(model, device)
        gradients = {name: late(device, array) for name, array in random_gradients(SHAPES).items()}
        opened = model.begin()
        with pytest.raises(errors.FailedPrecondition, match=r"step 0 was begun but not finished; finish\(\) it first"):
            link.put("a", gradients["a"])
        for name, array in gradients.items():
            opened.put(name, array)
        opened.finish().result()
        link.put("a", gradients["a"])
        model.close()
        with pytest.raises(errors.Closed):
            link.put("b", gradients["b"])


@pytest.mark.cupy
def test_non_finite_gradient_raises_the_same_error_as_on_the_host() -> None:
    """A value overflows fp16. The link and the model raise the same message and send nothing, and a corrected step
    succeeds.
    """
    cluster = FakeCluster()
    with device_of("cupy") as device, client_of(cluster) as client:
        model = model_of(client, codec="fp16")
        link = Link(model, device)
        gradients = random_gradients(SHAPES)
        gradients["b"][5] = 70_000
        with pytest.raises(errors.NonFinite) as caught:
            link.push_pull({name: late(device, gradients[name]) for name in SHAPES})
        with pytest.raises(errors.NonFinite) as without:
            model.push_pull(gradients)
        assert str(caught.value) == str(without.value)
        assert caught.value.tensor == "b"
        assert model.counts.rejected == 2
        assert len(cluster.frames) == BLOCKS, "only the initial values were sent"
        gradients["b"][5] = 1
        link.push_pull({name: late(device, gradients[name]) for name in SHAPES}).result()


@pytest.mark.cupy
def test_norm_clipping_is_bit_identical_with_and_without_a_link() -> None:
    """The same gradient is clipped to norm 0.5 on both paths, and the bf16 payloads are equal."""
    gradients = random_gradients(SHAPES)
    payloads = []
    for linked in (False, True):
        cluster = FakeCluster()
        with device_of("cupy") as device, client_of(cluster) as client:
            model = model_of(client, codec="bf16", clip_norm=0.5)
            if linked:
                future = Link(model, device).push_pull({n: late(device, gradients[n]) for n in SHAPES})
            else:
                future = model.push_pull(gradients)
            future.result()
            assert model.counts.clipped == 1
        payloads.append(sorted(cluster.payloads))
    assert payloads[0] == payloads[1]


@pytest.mark.cupy
def test_frozen_tensors_are_sent_as_empty_blocks() -> None:
    """A frozen tensor keeps its initial values, and the block that contains only that tensor has no payload."""
    cluster = FakeCluster()
    with device_of("cupy") as device, client_of(cluster) as client:
        model = model_of(client, frozen=["a"])
        link = Link(model, device)
        gradients = random_gradients(SHAPES)
        first = len(cluster.payloads)
        link.push_pull({name: late(device, gradients[name]) for name in ("b", "c")}).result()
        weights = link.load()
        assert device.to_host(weights["a"]).tobytes() == initial()["a"].tobytes()
        expected = initial()["b"] - LEARNING_RATE * gradients["b"]
        assert device.to_host(weights["b"]).tobytes() == expected.tobytes()
    assert len([payload for *_, payload in cluster.payloads[first:] if payload]) == BLOCKS - 1


@pytest.mark.cupy
@pytest.mark.parametrize(
    "rejection",
    [BufferError("use tensor.detach()"), RuntimeError("sparse"), ValueError("meta"), NotImplementedError("x")],
    ids=repr,
)
def test_failed_dlpack_export_names_the_tensor_and_keeps_earlier_puts(rejection: Exception) -> None:
    """Tensor `b` cannot be exported. After it is replaced, the step completes without passing `a` again."""
    with device_of("cupy") as device, client_of(FakeCluster()) as client:
        link = Link(model_of(client), device)
        gradients = random_gradients(SHAPES)
        link.put("a", late(device, gradients["a"]))
        with pytest.raises(errors.InvalidArgument, match=f"tensor 'b': .*Foreign cannot be read: {rejection}"):
            link.put("b", Foreign(late(device, gradients["b"]), rejection=rejection))
        for name in ("b", "c"):
            link.put(name, late(device, gradients[name]))
        link.push_pull().result()


# --- loss scaling


@pytest.mark.cupy
def test_overflow_skips_the_step_and_halves_the_loss_scale() -> None:
    """The first step overflows float16 and leaves the weights unchanged. After two finite steps, the scale doubles
    again.
    """
    cluster = FakeCluster()
    with device_of("cupy") as device, client_of(cluster) as client:
        model = model_of(client, non_finite=NonFinite.SKIP, codec="bf16")
        link = Link(model, device, loss_scale=LossScale(2.0**15, grow_after=2))
        before = {name: device.to_host(array) for name, array in link.pull().items()}
        assert link.loss_scale == 2**15
        true = {name: np.full(shape, 3.0, np.float32) for name, shape in SHAPES.items()}

        def step() -> None:
            with np.errstate(over="ignore"):
                halves = {name: (array * link.loss_scale).astype(np.float16) for name, array in true.items()}
            link.push_pull({name: late(device, array) for name, array in halves.items()}).result()
            link.load()

        step()  # 3 * 2^15 is infinite in float16
        assert (model.counts.skipped, link.loss_scale, model.step) == (1, 2**14, 1)
        assert all(device.to_host(link.weights[name]).tobytes() == before[name].tobytes() for name in SHAPES)
        step()
        assert (model.counts.skipped, link.loss_scale) == (1, 2**14)
        expected = before["b"] - LEARNING_RATE * true["b"]
        assert device.to_host(link.weights["b"]).tobytes() == expected.tobytes()
        step()  # The second finite step.
        assert link.loss_scale == 2**15
    assert applied_once(cluster, 3)


def test_loss_scale_requires_the_skip_policy() -> None:
    with client_of(FakeCluster()) as client:
        model = model_of(client)
        with pytest.raises(errors.InvalidArgument, match=r"NonFinite\.SKIP"):
            Link(model, "numpy", loss_scale=LossScale())


@pytest.mark.parametrize("values", [{"value": 3.0}, {"value": 2.0**30}, {"least": 0.0}, {"grow_after": 0}])
def test_invalid_loss_scale_settings_are_rejected(values: dict[str, Any]) -> None:
    with pytest.raises(errors.InvalidArgument, match=next(iter(values))):
        LossScale(**values)


def test_loss_scale_stays_within_its_limits() -> None:
    scale = LossScale(2.0, grow_after=1, most=4.0)
    for skipped, value in ((False, 4.0), (False, 4.0), (True, 2.0), (True, 1.0), (True, 1.0)):
        scale.update(skipped)
        assert scale.value == value


# --- device failures

CALLS = ("queue gather", "queue encode_bf16", "queue download")
CALLS += ("cudaEventRecord", "cudaStreamWaitEvent", "cudaEventSynchronize")


@pytest.mark.cupy
@pytest.mark.softgpu
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("after", [0, 1])
def test_out_of_memory_sends_no_part_of_the_step(call: str, after: int) -> None:
    """A CUDA call runs out of memory before anything is sent, and the retried step is
    applied once.
    """
    cluster = FakeCluster()
    gradients = random_gradients(SHAPES)
    with device_of("cupy") as device, client_of(cluster) as client:
        model = model_of(client, codec="bf16")
        link = Link(model, device)
        link.pull()
        on_device = {name: late(device, gradients[name]) for name in SHAPES}
        control.fail(call, control.OUT_OF_MEMORY, after)
        failed: list[tuple[bool, int, bool]] = []
        for _ in range(2):
            try:
                for name in reversed(SHAPES):
                    link.put(name, on_device[name])
                future = link.push_pull(step=0)
                break
            except errors.DeviceOutOfMemory as error:
                failed.append((error.retryable, len(cluster.frames), "cudaErrorMemoryAllocation" in error.cause))
        future.result()
        weights = link.load()
        expected = initial()["b"] - LEARNING_RATE * rounded("bf16", gradients["b"])
        assert device.to_host(weights["b"]).tobytes() == expected.tobytes()
    none = (call, after) in (("queue gather", 1), ("queue encode_bf16", 1))  # One bucket means one launch.
    assert failed == ([] if none else [(True, BLOCKS, True)])
    assert applied_once(cluster, 1)


@pytest.mark.cupy
@pytest.mark.softgpu
@pytest.mark.parametrize("kernel", ["gather", "encode_bf16", "download"])
def test_device_failure_during_a_step_sends_no_part_of_it(kernel: str) -> None:
    """A queued kernel fails when it runs, so the call raises DeviceFailed and sends
    nothing. A new worker repeats the step.
    """
    cluster = FakeCluster()
    gradients = random_gradients(SHAPES)
    with client_of(cluster) as client:
        with device_of("cupy") as device:
            model = model_of(client, codec="bf16")
            link = Link(model, device)
            control.fail(f"run {kernel}", control.LAUNCH_FAILURE)
            with pytest.raises(errors.DeviceFailed) as lost:
                link.push_pull({name: late(device, gradients[name]) for name in SHAPES})
            assert not isinstance(lost.value, errors.DeviceOutOfMemory)
            assert not lost.value.retryable
            assert "restart it" in lost.value.hint
            with pytest.raises(errors.DeviceFailed):
                link.pull()
            assert (len(cluster.frames), model.step) == (BLOCKS, 0)
            model.close()
        # The next holder of the rank computes the same step.
        with device_of("cupy") as device:
            model = model_of(client, codec="bf16")
            link = Link(model, device)
            link.pull()
            link.push_pull({name: late(device, gradients[name]) for name in SHAPES}, step=0).result()
    assert applied_once(cluster, 1)


@pytest.mark.cupy
@pytest.mark.softgpu
def test_device_failure_during_load_leaves_the_step_applied() -> None:
    """The device fails after a successful step. `load` raises DeviceFailed, and the model stays at step 1."""
    cluster = FakeCluster()
    with device_of("cupy") as device, client_of(cluster) as client:
        model = model_of(client)
        link = Link(model, device)
        link.push_pull(random_gradients(SHAPES)).result()
        control.fail("queue upload", control.LAUNCH_FAILURE)
        with pytest.raises(errors.DeviceFailed):
            link.load()
        assert model.step == 1
    assert applied_once(cluster, 1)


@pytest.mark.cupy
@pytest.mark.softgpu
@pytest.mark.parametrize("memory", ["device", "page-locked"])
def test_failed_link_creation_leaks_no_device_memory(memory: str) -> None:
    """Each of the first three allocations fails in turn. All device memory is freed, and a later attempt succeeds."""
    with device_of("cupy") as device, client_of(FakeCluster()) as client:
        model, pool = model_of(client), device.xp.get_default_memory_pool()
        before = pool.used_bytes()
        for after in range(3):
            if memory == "page-locked":
                control.fail("cudaHostRegister", control.OUT_OF_MEMORY, after)
            with pytest.raises(errors.DeviceOutOfMemory), failing_allocations([after] * (memory == "device")):
                Link(model, device)
        gc.collect()
        assert pool.used_bytes() <= before
        Link(model, device)


# --- CuPy arrays passed directly to a model


@pytest.mark.cupy
@pytest.mark.softgpu
@pytest.mark.parametrize("codec", CODECS)
def test_model_gathers_cupy_gradients_on_the_device(codec: str) -> None:
    """Without a link, each step uses one gather kernel and no pageable copy. The weights match training on the host."""
    cluster, plain = FakeCluster(), FakeCluster()
    with client_of(plain) as client:
        model = model_of(client, codec=codec)
        for step in range(2):
            expected = model.push_pull(random_gradients(SHAPES, step)).result()
    with device_of("cupy") as device, client_of(cluster) as client:
        model = model_of(client, codec=codec)
        for step in range(2):
            gradients = random_gradients(SHAPES, step)
            got = model.push_pull({name: late(device, gradients[name]) for name in reversed(SHAPES)}).result()
        assert got.digest() == expected.digest()
        assert control.count("queue gather") == 2
        assert control.count("pageable copy") == 0


@pytest.mark.cupy
@pytest.mark.softgpu
def test_a_gpu_that_cannot_register_host_memory_trains(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every registration fails with cudaErrorNotSupported. The weights match training on the host."""
    with client_of(FakeCluster()) as client:
        model = model_of(client)
        for step in range(2):
            expected = model.push_pull(random_gradients(SHAPES, step)).result()
    with device_of("cupy") as device, client_of(FakeCluster()) as client:
        runtime = device.xp.cuda.runtime
        monkeypatch.setattr(runtime, "hostRegister", Mock(side_effect=runtime.CUDARuntimeError(801)))
        model, out = model_of(client), {name: device.xp.zeros(shape, np.float32) for name, shape in SHAPES.items()}
        for step in range(2):
            gradients = random_gradients(SHAPES, step)
            model.push_pull({name: late(device, gradients[name]) for name in SHAPES}, out=out).result()
        assert runtime.hostRegister.called
        assert all(out[name].get().tobytes() == expected[name].tobytes() for name in SHAPES)


@pytest.mark.cupy
def test_all_errors_in_device_gradients_are_reported_together() -> None:
    """One error names a wrong shape, an unknown tensor, a wrong dtype and a missing tensor."""
    with device_of("cupy") as device, client_of(FakeCluster()) as client:
        model = model_of(client)
        wrong = {"a": np.zeros((2, 2), np.float32), "x": np.zeros(1, np.float32), "b": np.zeros(3000, np.int32)}
        with pytest.raises(errors.InvalidArgument) as caught:
            model.push_pull({name: device.from_host(array) for name, array in wrong.items()})
        assert caught.value.cause == (
            "tensor 'a': expected shape (40, 50), received shape (2, 2); "
            "tensor 'x': expected a tensor of the model, received an unknown one; "
            "tensor 'b': expected bfloat16, float16, float32 or float64, received int32; "
            "tensor 'c': expected shape (1,), received nothing"
        )


@pytest.mark.cupy
@pytest.mark.softgpu
def test_push_can_be_retried_after_out_of_memory() -> None:
    """The gather kernel fails to launch and nothing is sent. Repeating the call applies the step once."""
    cluster = FakeCluster()
    with device_of("cupy") as device, client_of(cluster) as client:
        model = model_of(client)
        gradients = {name: device.from_host(array) for name, array in random_gradients(SHAPES).items()}
        control.fail("queue gather", control.OUT_OF_MEMORY)
        with pytest.raises(errors.DeviceOutOfMemory):
            model.push_pull(gradients)
        assert len(cluster.frames) == BLOCKS
        model.push_pull(gradients).result()
    assert applied_once(cluster, 1)


@pytest.mark.cupy
@pytest.mark.softgpu
def test_out_arrays_are_filled_by_one_kernel_after_pending_reads() -> None:
    """A kernel queued before the pull sees the old values. Each call fills contiguous arrays of mixed dtypes with
    one scatter kernel.
    """
    cluster = FakeCluster()
    with device_of("cupy") as device, client_of(cluster) as client:
        model = model_of(client)
        kinds = {"a": np.float16, "b": np.float64, "c": np.float32}
        out = {name: device.from_host(np.zeros(SHAPES[name], kinds[name])) for name in SHAPES}
        keep_busy(device.xp)
        old = out["b"].copy()
        got = model.pull(out=out)
        assert not old.get().any()
        for step in range(2):
            got = model.push_pull(gradients_of(device, step), out=out).result()
            for name, array in out.items():
                assert device.to_host(array).tobytes() == got[name].astype(kinds[name]).tobytes(), name
        assert control.count("queue scatter") == 3
        # Non-contiguous arrays are copied in batches instead.
        strided = {**out, "b": device.from_host(np.zeros(6000, np.float64))[::2]}
        assert np.array_equal(model.pull(out=strided)["b"], strided["b"].get())
        assert control.count("queue scatter") == 3


@pytest.mark.cupy
@pytest.mark.parametrize("names", [None, ["b", "c"]])
def test_strided_out_arrays_are_filled_in_stream_order(
    names: list[str] | None,
) -> None:
    """On a non-blocking stream, an earlier kernel sees the old values. The arrays hold the exact new weights when
    `pull` returns.
    """
    with device_of("cupy") as device, client_of(FakeCluster()) as client:
        model = model_of(client)
        small = {
            name: np.full(SHAPES[name], 1e-40, np.float32) for name in SHAPES
        }  # CuPy's conversions would flush these denormals to zero.
        model = client.model("small", SHAPES, optimizer=sgd(0.5), rank=0, initial=small)
        cupy = device.xp
        wide = {"a": np.zeros((40, 100)), "b": np.zeros(6000, np.float32), "c": np.zeros(2, np.float32)}
        with cupy.cuda.Stream(non_blocking=True):
            out = {
                name: device.from_host(array)[..., ::2]
                for name, array in wide.items()
                if names is None or name in names
            }
            keep_busy(cupy)
            old = out["b"].copy()
            got = model.pull(names, out=out)
            for name, array in out.items():
                assert array.get().tobytes() == got[name].astype(array.dtype).tobytes(), name
            assert not old.get().any()


@pytest.mark.cupy
def test_pull_fills_gpu_arrays_from_other_libraries() -> None:
    with device_of("cupy") as device, client_of(FakeCluster()) as client:
        model = model_of(client)
        arrays = {name: device.from_host(np.zeros(shape, np.float32)) for name, shape in SHAPES.items()}
        got = model.pull(out={name: Foreign(array) for name, array in arrays.items()})
        assert all(array.get().tobytes() == got[name].tobytes() for name, array in arrays.items())


@pytest.mark.cupy
@pytest.mark.softgpu
def test_pinned_allocation_has_the_exact_size() -> None:
    """1,025 floats take 4,100 bytes. CuPy's pool would round that up to a power of two."""
    with device_of("cupy") as device:
        kept = device.backend().pinned(1025, np.float32)
        assert (control.count("page-locked bytes"), kept.size, kept.any()) == (4100, 1025, False)


def gradients_of(device: Any, step: int) -> dict[str, Any]:
    return {name: device.from_host(array) for name, array in random_gradients(SHAPES, step).items()}


# --- partial transfers


@pytest.mark.cupy
def test_partially_received_weights_cannot_be_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a step or a pull times out, `load` raises until the weights have arrived completely."""
    skip_client_waits(monkeypatch)
    cluster = FakeCluster()
    with device_of("cupy") as device, client_of(cluster) as client:
        model = model_of(client)
        link = Link(model, device)
        before = {name: device.to_host(array).copy() for name, array in link.pull().items()}
        cluster.swallow_replies = 1
        with pytest.raises(errors.DeadlineExceeded):
            link.push_pull(random_gradients(SHAPES), timeout=0.3).result()
        for group in (1, 2, 3):
            cluster.elect(group, 1 + group % 3)  # The new leaders respond to the resent blocks.
        assert link.landed.version == -1
        with pytest.raises(errors.FailedPrecondition, match="in flight"):
            link.load()
        model.wait()
        assert link.landed.version == 1
        for name, array in link.load().items():
            assert not np.array_equal(device.to_host(array), before[name])
        cluster.down = {1, 2, 3}
        with pytest.raises(errors.DeadlineExceeded):
            link.pull(timeout=0.3)
        cluster.down = set()
        with pytest.raises(errors.FailedPrecondition, match=r"not arrived completely; pull\(\) again"):
            link.load()
        assert np.array_equal(device.to_host(link.pull()["a"]), link.landed["a"])


@pytest.mark.cupy
@pytest.mark.softgpu
def test_weights_are_inaccessible_after_a_failed_upload() -> None:
    """An upload runs out of memory. `Link.weights` raises until a later `load` succeeds."""
    with device_of("cupy") as device, client_of(FakeCluster()) as client:
        link = Link(model_of(client), device)
        link.pull()
        control.fail("queue upload", control.OUT_OF_MEMORY)
        with pytest.raises(errors.DeviceOutOfMemory):
            link.pull()
        with pytest.raises(errors.FailedPrecondition, match="weights are invalid"):
            _ = link.weights
        assert link.load() is link.weights


@pytest.mark.cupy
@pytest.mark.softgpu
def test_error_warns_that_out_arrays_may_mix_versions() -> None:
    """Memory runs out while a pull fills the caller's arrays. The error warns that they may be inconsistent."""
    with device_of("cupy") as device, client_of(FakeCluster()) as client:
        model = model_of(client)
        out = {name: device.from_host(np.zeros((*SHAPES[name], 2), np.float32))[..., 0] for name in SHAPES}
        model.pull(out=out)
        control.fail("queue upload", control.OUT_OF_MEMORY)
        with pytest.raises(errors.DeviceOutOfMemory, match="may now mix two versions"):
            model.pull(out=out)
        assert np.array_equal(device.to_host(out["a"]), model.pull(out=out)["a"])
