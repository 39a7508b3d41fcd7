"""Each call keeps the memory that the GPU guide states, and `close()` frees it."""

import asyncio
import gc
import re
from pathlib import Path

import cupy
import numpy as np
import pytest

import paramserver
from paramserver import aio
from paramserver.lab.cluster import Cluster
from paramserver.worker import device as devices
from tests.softgpu import control
from tests.unit.worker.device.helpers import keep_busy

pytestmark = [pytest.mark.cupy, pytest.mark.softgpu]

GUIDE = Path(__file__).parents[3] / "docs/guide/gpus.md"
INITIAL = {"w": np.zeros(30_000, np.float32), "b": np.ones(20_000, np.float32)}
PARAMETERS = 50_000
TABLES_BYTES_MAX = 500
"""The tables that describe the tensors to the kernels, and the result of the check for overflow."""


def accumulate(model, arrays):
    model.accumulate(arrays)
    model.accumulate(arrays)
    model.push_pull().result()


def push(model, arrays):
    model.push_pull(arrays).result()
    model.push({"b": arrays["b"]}, partial=True).result()
    accumulate(model, arrays)


def put(model, arrays):
    step = model.begin()
    for name, array in arrays.items():
        step.put(name, array)
    step.finish().result()


def fill(model, arrays):
    model.pull(out=arrays)
    model.push_pull(INITIAL, out=arrays).result()


def link(model, arrays):
    created = paramserver.Link(model, "cupy")
    created.push_pull(arrays).result()
    created.load()
    return created


def other(model, arrays):
    model.pull(["b"], out={"b": arrays["b"]})
    model.gather([arrays["b"][:5], arrays["w"][:5]], step=0)
    model.push_pull({"w": arrays["w"], "b": INITIAL["b"]}).result()


CALLS = {
    "`push_pull`, `push`, `contribute` and `accumulate`": push,
    "`put` after `begin`": put,
    "`out=` with all tensors": fill,
    "Each `Link`": link,
    "All other calls": other,
}


def documented():
    """Return the bytes per parameter by call: on the device and page-locked, with float32 and with 16-bit codecs."""
    rows = re.findall(r"^\| (.+?) \| (\d+) \| (\d+) \| (\d+) \| (\d+) \|$", GUIDE.read_text(), re.MULTILINE)
    return {call: tuple(map(int, figures)) for call, *figures in rows}


@pytest.fixture(scope="module")
def servers():
    with Cluster(1) as cluster:
        yield cluster.endpoints


@pytest.fixture
def arrays():
    """Return GPU arrays, and then count each allocation from zero, without CuPy's pool or the garbage collector."""
    created = {name: cupy.asarray(array) for name, array in INITIAL.items()}
    devices.get("cupy")
    gc.collect()
    gc.disable()
    cupy.cuda.set_allocator(None)
    cupy.cuda.set_pinned_memory_allocator(None)
    control.clear_counts()
    yield created
    cupy.cuda.set_allocator(cupy.get_default_memory_pool().malloc)
    cupy.cuda.set_pinned_memory_allocator(cupy.get_default_pinned_memory_pool().malloc)
    gc.enable()


def held():
    cupy.cuda.Device().synchronize()
    cupy.cuda.alloc_pinned_memory(0)  # This makes CuPy free the host buffers of its own finished copies.
    return (
        control.count("device bytes") - control.count("freed device bytes"),
        control.count("page-locked bytes") - control.count("unlocked bytes"),
    )


def opened(client, name, codec="fp32"):
    options = {"codec": codec, "weights_codec": codec}
    return client.model(name, optimizer=paramserver.sgd(0.1), rank=0, initial=INITIAL, **options)


def test_the_guide_lists_these_calls():
    assert list(documented()) == list(CALLS)


@pytest.mark.parametrize("codec", ["fp32", "bf16"])
@pytest.mark.parametrize("call", CALLS, ids=[one.__name__ for one in CALLS.values()])
def test_a_call_keeps_the_documented_memory_until_close(servers, arrays, call, codec):
    """The model and the link stay referenced. After `close()`, only the link's weights remain."""
    figures = documented()[call][:2] if codec == "fp32" else documented()[call][2:]
    with paramserver.connect(servers, timeout=100) as client:
        model = opened(client, f"{CALLS[call].__name__}-{codec}", codec)
        kept = CALLS[call](model, arrays)
        for found, per_parameter in zip(held(), figures, strict=True):
            assert 0 <= found - per_parameter * PARAMETERS <= (TABLES_BYTES_MAX if per_parameter else 0)
        model.close()
        assert held() == (0 if kept is None else 4 * PARAMETERS, 0)


def test_calls_share_their_memory_with_float32(servers, arrays):
    with paramserver.connect(servers, timeout=100) as client:
        model = opened(client, "shared")
        push(model, arrays)
        put(model, arrays)
        assert [found // PARAMETERS for found in held()] == [4, 4]


def test_no_collection_waits_for_the_gpu_after_the_client_is_closed(servers):
    """One link was dropped while the engine still refers to its memory. The other stays readable."""
    arrays = {name: cupy.asarray(array) for name, array in INITIAL.items()}
    with paramserver.connect(servers, timeout=100) as client:
        model = opened(client, "collected")
        for call in CALLS.values():
            call(model, arrays)
        kept = link(model, arrays)
        expected = kept.landed["b"].copy()
        link(model, arrays)
    assert kept.landed["b"].tobytes() == kept.weights["b"].get().tobytes() == expected.tobytes()
    with cupy.cuda.Stream(non_blocking=True):
        keep_busy(cupy, "bystander")
    del client, model, kept
    gc.collect()
    assert control.count("run bystander") == 0


def test_closing_on_another_thread_frees_the_memory_and_opens_no_other_gpu(servers):
    """The asyncio client closes a model on a new thread, whose current device is 0."""

    async def train():
        async with await aio.connect(servers, timeout=100) as client:
            await (await opened(client, "awaited")).push_pull(arrays, out=arrays)

    cupy.cuda.Device(1).use()
    arrays = {name: cupy.asarray(array) for name, array in INITIAL.items()}
    control.clear_counts()
    asyncio.run(train())
    assert control.count("cudaHostUnregister") == control.count("cudaHostRegister") > 0
    assert control.count("use device 0") == 0


def test_a_pull_that_arrives_after_close_still_fills_its_arrays(servers):
    arrays = {name: cupy.zeros(array.shape, "f") for name, array in INITIAL.items()}
    with paramserver.connect(servers, timeout=100) as client:
        trainer, reader = opened(client, "late"), client.model("late")
        future = reader.pull_later(version=1, out=arrays)
        reader.close()
        weights = trainer.push_pull(INITIAL).result()
        future.result()
    assert arrays["b"].get().tobytes() == weights["b"].tobytes()
