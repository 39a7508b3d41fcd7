"""Arrays that cross threads or libraries follow the same rule (S24 device-arrays)."""

import contextlib
import gc
import threading
from concurrent.futures import ThreadPoolExecutor

import cupy
import numpy as np
import pytest

import paramserver
from paramserver.worker import device as devices
from paramserver.worker.device.spread import Spread
from tests.softgpu import control
from tests.unit.worker.device.helpers import Foreign, layout_of, pending
from tests.unit.worker.fake import LEARNING_RATE, FakeCluster
from tests.unit.worker.helpers import SHAPES, client_of, gradients, initial, model_of, until

pytestmark = pytest.mark.cupy


def stepped():
    return {name: (array - LEARNING_RATE * gradients(0)[name]).tobytes() for name, array in initial().items()}


def test_a_link_waits_for_the_default_stream_of_each_thread():
    """Each gradient comes from another thread. Their per-thread streams differ, but have the same handle."""

    def put(name):
        cupy.cuda.Stream.ptds.use()
        link.put(name, pending(cupy, gradients(0)[name]))

    with client_of(FakeCluster()) as client, contextlib.ExitStack() as threads:
        link = paramserver.Link(model_of(client), "cupy")
        for name in SHAPES:
            threads.enter_context(ThreadPoolExecutor(1)).submit(put, name).result()
        assert {name: array.tobytes() for name, array in link.push_pull().result().items()} == stepped()


@pytest.mark.parametrize("per_thread", [False, True])
def test_arrays_of_another_library_are_read_and_filled_after_its_stream(per_thread):
    """The library computes on a stream of its own. Like PyTorch, it rejects a per-thread stream in DLPack."""
    with client_of(FakeCluster()) as client:
        model = model_of(client)
        cupy.cuda.Stream(non_blocking=True).use()
        arrays = {name: pending(cupy, array) for name, array in gradients(0).items()}
        foreign = {name: Foreign(array) for name, array in arrays.items()}
        (cupy.cuda.Stream.ptds if per_thread else cupy.cuda.Stream.null).use()
        model.push_pull(foreign, out=foreign).result()
        assert {name: array.get().tobytes() for name, array in arrays.items()} == stepped()


def test_concurrent_fills_do_not_share_the_staging_buffer():
    """A second fill starts while the first has staged its weights, and is allowed to overtake it."""
    backend = devices.get("cupy").backend()
    spread, upload = Spread(layout_of({"w": (4,)}), backend), backend.upload
    first, second = cupy.zeros(4, "f"), cupy.zeros(4, "f")
    other = threading.Thread(target=spread.fill, args=(np.full(4, 2, "f"), [second]))

    def interrupted(*arguments):
        backend.upload = upload
        other.start()
        other.join(0.2)  # If the fills exclude each other, this times out.
        upload(*arguments)

    backend.upload = interrupted
    spread.fill(np.full(4, 1, "f"), [first])
    other.join()
    assert (first.get().tolist(), second.get().tolist()) == ([1] * 4, [2] * 4)


@pytest.mark.softgpu
def test_collecting_page_locked_memory_on_another_thread_opens_no_other_gpu():
    """The garbage collector runs on any thread, and the current device of a new thread is 0."""
    cupy.cuda.Device(1).use()
    backend = devices.of_number(1).backend()
    garbage = [backend.pinned(10, np.float32)]
    gc.collect()
    control.clear_counts()
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(lambda: garbage.clear() or cupy.cuda.runtime.getDevice()).result() == 0
    until(lambda: control.count("cudaHostUnregister"))
    assert control.count("use device 0") == 0


@pytest.mark.softgpu
def test_a_function_creates_its_arrays_on_the_gpu_of_the_caller():
    cupy.cuda.Device(1).use()
    with client_of(FakeCluster()) as client:
        model = model_of(client, initial=lambda: {name: cupy.zeros(shape, "f") for name, shape in SHAPES.items()})
        assert not model.pull().flat.any()
    assert control.count("use device 0") == 0


@pytest.mark.softgpu
def test_a_call_with_host_arrays_uses_no_gpu():
    cupy.zeros(1)
    control.clear_counts()
    with client_of(FakeCluster()) as client:
        model_of(client, initial=initial()).push_pull(gradients(0), out=initial()).result()
    assert (control.count("use device 0"), control.count("use device 1")) == (0, 0)
