"""Accumulated, partial and tensor-by-tensor steps with CuPy arrays send the same bytes as with NumPy arrays."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from paramserver import errors
from paramserver.model.spec import NonFinite
from paramserver.worker.api.link import Link
from tests.softgpu import control
from tests.unit.worker.device.helpers import GPU_KINDS, device_of, keep_busy, late, random_gradients
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import BLOCKS, SHAPES, client_of, model_of, until

Scenario = Callable[[Any, Any], None]
OPTIONS = [{}, {"codec": "bf16"}, {"codec": "fp16", "clip_norm": 0.5}, {"frozen": ["c"], "non_finite": NonFinite.SKIP}]


def gradients(device: Any, seed: int, names: Any = SHAPES, dtype: Any = np.float32) -> dict[str, Any]:
    """Return pending gradients. Half of their values are denormal in float32."""
    arrays = random_gradients(SHAPES, seed)
    for array in arrays.values():
        array.reshape(-1)[::2] *= np.float32(1e-39)
    return {name: late(device, arrays[name].astype(dtype)) for name in names}


def sent(kind: str, scenario: Scenario, **options: Any) -> list[Any]:
    cluster = FakeCluster()
    with device_of(kind) as device, client_of(cluster) as client:
        scenario(device, model_of(client, **options))
    return sorted(cluster.payloads)


def trained(model: Any) -> list[str]:
    return [name for name in SHAPES if name not in model._handle.preparer.frozen]


def accumulated(device: Any, model: Any) -> None:
    """The caller overwrites each gradient at once. The first sum is discarded."""
    model.accumulate(gradients(device, 9, trained(model)))
    model.discard()
    for step in range(2):
        for seed, (weight, dtype) in enumerate([(1 / 3, np.float32), (1, np.float16), (0.7, np.float64), (0.1, "f")]):
            arrays = gradients(device, 10 * step + seed, trained(model), dtype)
            assert model.accumulate(arrays, weight=weight) == seed + 1
            for array in arrays.values():
                array.fill(7)
        model.push_pull().result()


def partial(device: Any, model: Any) -> None:
    """A complete step leaves values in the buffers, which the omitted tensors must not show."""
    for seed, names in enumerate([trained(model), ["b"], ["a"], trained(model)]):
        model.push_pull(gradients(device, seed, names), partial=True).result()


def tensor_by_tensor(device: Any, model: Any) -> None:
    """The caller overwrites each gradient at once. The second step omits a tensor, and the third mixes in NumPy."""
    for seed, names in enumerate([trained(model), ["b"], ["b"]]):
        step = model.begin()
        for name, array in reversed(gradients(device, seed, names, [np.float32, np.float64, np.float16][seed]).items()):
            step.put(name, array)
            array.fill(7)
        if seed == 2:
            step.put("a", random_gradients(SHAPES)["a"])
        step.finish(partial=seed > 0).result()


@pytest.mark.parametrize("scenario", [accumulated, partial, tensor_by_tensor])
@pytest.mark.parametrize("options", OPTIONS, ids=str)
@pytest.mark.parametrize("kind", GPU_KINDS)
def test_steps_are_bit_identical_to_the_host(kind: str, options: dict[str, Any], scenario: Scenario) -> None:
    assert sent(kind, scenario, **options) == sent("numpy", scenario, **options)


@pytest.mark.cupy
@pytest.mark.parametrize("scenario", [accumulated, partial, tensor_by_tensor])
def test_the_worker_reports_the_device_of_its_gradients(scenario: Scenario) -> None:
    for kind, expected in ("cupy", "cuda:0"), ("numpy", "cpu"):
        with device_of(kind) as device, client_of(FakeCluster()) as client:
            scenario(device, model := model_of(client))
            with model._steps.meter.reporting(model.step, 0) as report:
                assert report.device == expected


@pytest.mark.cupy
@pytest.mark.softgpu
@pytest.mark.parametrize("scenario", [accumulated, partial, tensor_by_tensor])
def test_steps_make_no_pageable_copy(scenario: Scenario) -> None:
    sent("cupy", scenario)
    assert control.count("pageable copy") == 0


@pytest.mark.cupy
@pytest.mark.softgpu
@pytest.mark.parametrize("places", [(0, None, 0), (None, 0, 0), (0, 1, 0), (1, 1, None)], ids=str)
def test_a_sum_may_take_gradients_from_different_places(places: tuple[int | None, ...]) -> None:
    """Each micro-batch is on the host or on one of two GPUs."""

    def scenario(device: Any, model: Any) -> None:
        for seed, place in enumerate(places):
            arrays = random_gradients(SHAPES, seed)
            if device.xp is not np and place is not None:
                with device.xp.cuda.Device(place):
                    arrays = {name: late(device, array) for name, array in arrays.items()}
            model.accumulate(arrays, weight=0.3)
        model.push_pull().result()

    assert sent("cupy", scenario) == sent("numpy", scenario)


@pytest.mark.cupy
def test_an_invalid_gradient_keeps_the_sum_and_only_the_final_sum_must_be_finite() -> None:
    """The first gradient is beyond float16, and the second cancels it. A later sum overflows."""

    def scenario(device: Any, model: Any) -> None:
        large = {name: late(device, np.full(shape, 60_000, np.float32)) for name, shape in SHAPES.items()}
        model.accumulate(large, weight=2)
        with pytest.raises(errors.InvalidArgument, match="tensor 'c'"):
            model.accumulate(gradients(device, 0, "ab"))
        assert model.accumulate(large, weight=-1.5) == 2
        model.push_pull().result()
        for _ in range(2):
            model.accumulate(large)
        with pytest.raises(errors.NonFinite, match=r"120000\.0 in tensor 'a' at element 0"):
            model.push_pull()

    assert sent("cupy", scenario, codec="fp16") == sent("numpy", scenario, codec="fp16")


@pytest.mark.cupy
@pytest.mark.softgpu
@pytest.mark.parametrize("call", ["queue gather", "cudaEventSynchronize"])
def test_a_sum_is_never_pushed_after_a_failed_addition(call: str) -> None:
    with device_of("cupy") as device, client_of(FakeCluster()) as client:
        model, arrays = model_of(client), gradients(device, 0)
        model.accumulate(arrays)
        control.fail(call, control.OUT_OF_MEMORY)
        with pytest.raises(errors.DeviceOutOfMemory):
            model.accumulate(arrays)
        for retry in (model.push_pull, lambda: model.accumulate(arrays)):
            with pytest.raises(errors.FailedPrecondition, match=r"sum is invalid.*call discard\(\)"):
                retry()
        model.discard()
        model.accumulate(arrays)
        assert model.push_pull().result().version == 1


@pytest.mark.parametrize("kind", GPU_KINDS)
def test_finish_rejects_non_finite_arrays_and_they_can_be_put_again(kind: str) -> None:
    def scenario(device: Any, model: Any) -> None:
        step, arrays = model.begin(), gradients(device, 0)
        if device.xp is not np:
            for name, shape in SHAPES.items():
                step.put(name, arrays[name] if name == "b" else late(device, np.full(shape, np.nan, np.float32)))
            with pytest.raises(errors.NonFinite, match="nan in tensor 'a'"):
                step.finish()
            assert (step.missing, model.counts.rejected) == (("a", "c"), 2)
        for name in step.missing:
            step.put(name, arrays[name])
        step.finish().result()

    assert sent(kind, scenario) == sent("numpy", scenario)


@pytest.mark.cupy
@pytest.mark.softgpu
def test_put_never_waits_and_sends_the_blocks_that_have_arrived() -> None:
    cluster = FakeCluster()
    with device_of("cupy") as device, client_of(cluster) as client:
        step, arrays = model_of(client).begin(), gradients(device, 0)
        step.put("a", arrays["a"])
        keep_busy(device.xp)
        step.put("b", arrays["b"])
        assert (control.waits(), control.count("run download"), len(cluster.frames)) == (0, 0, BLOCKS)
        device.wait()
        step.put("c", arrays["c"])
        until(lambda: len(cluster.frames) > BLOCKS)
        step.finish().result()


@pytest.mark.cupy
@pytest.mark.softgpu
@pytest.mark.parametrize("call", ["queue convert", "queue download", "cudaEventRecord"])
def test_a_failed_put_can_be_repeated(call: str) -> None:
    def scenario(device: Any, model: Any) -> None:
        step = model.begin()
        for name, array in gradients(device, 0).items():
            if name == "b" and device.xp is not np:
                control.fail(call, control.OUT_OF_MEMORY)
                with pytest.raises(errors.DeviceOutOfMemory):
                    step.put(name, array)
            step.put(name, array)
        step.finish().result()

    assert sent("cupy", scenario) == sent("numpy", scenario)


@pytest.mark.cupy
@pytest.mark.softgpu
def test_a_step_reads_its_own_arrays_after_their_addresses_failed_to_upload() -> None:
    """The retry has the same addresses as the failed attempt, but the device still has those of the step before."""

    def scenario(device: Any, model: Any) -> None:
        link, first, second = Link(model, device), gradients(device, 0), gradients(device, 1)
        link.push_pull(first).result()
        if device.xp is not np:
            control.fail("queue upload", control.OUT_OF_MEMORY)
            with pytest.raises(errors.DeviceOutOfMemory):
                link.push_pull(second)
        link.push_pull(second).result()

    assert sent("cupy", scenario) == sent("numpy", scenario)
