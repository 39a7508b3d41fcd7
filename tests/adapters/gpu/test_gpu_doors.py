"""Every public argument and result that can hold an array follows one rule (S24 device-arrays)."""

import asyncio
import gc
import itertools
import os
import subprocess
import sys
from collections.abc import Mapping

import cupy
import numpy as np
import pytest

import paramserver
from paramserver import aio
from paramserver.errors import InvalidArgument
from paramserver.lab.cluster import Cluster
from paramserver.worker import plain_data
from tests.adapters.gpu import api_record
from tests.adapters.gpu.doors import DOORS, TABLES, Script, values
from tests.adapters.gpu.placements import FLOATS, STREAMS, OnGpu, OnHost
from tests.gpu import SOFTWARE_DEVICE
from tests.softgpu import control
from tests.unit.worker.device.helpers import keep_busy

pytestmark = pytest.mark.cupy

NO_DEVICE_ARRAYS = {
    "Batch.skip(reason)": "it is only logged",
    "Future.add_done_callback(function)": "the result of a callback is ignored",
    "Source.read": "its events reach the script untouched",
    "Weights.torch": "it returns tensors on the CPU",
    "hash_keys": "it returns keys in host memory",
    "hash_keys(strings)": "a GPU array cannot hold strings",
    "load_weights": "it reads a file into host memory",
    "read_columns": "it reads a file into host memory",
    "read_columns(columns)": "its functions parse text",
    "replay(rounds)": "it is parsed JSON",
}

GPUS = {"gpu0": (0, 0), "gpu1": (1, 1), "gpu1-from-gpu0": (1, 0)}
"""The GPU of the arrays, and the caller's current GPU."""
IN_CI = {
    "blocking": [
        ("default", "gpu0", "float16", "dense"),
        ("blocking", "gpu1", "bfloat16", "strided"),
        ("non-blocking", "gpu1", "float32", "dense"),
        ("per-thread", "gpu1-from-gpu0", "float16", "strided"),
    ],
    "aio": [("non-blocking", "gpu1-from-gpu0", "float32", "strided")],
}
"""Both APIs share the code that reads arrays. All other combinations are long."""

UNFORESEEN = ("initial_from_a_lazy_mapping", "default", "gpu1-from-gpu0", "float16", "dense")
"""Nothing shows the client in advance that this call uses GPU 1."""


def cases():
    for name, door in DOORS.items():
        for api, case in itertools.product(IN_CI, itertools.product(STREAMS, GPUS, FLOATS, ("dense", "strided"))):
            if api == "aio" and not door.has_aio:
                continue
            in_ci = case in IN_CI[api] or (not door.has_aio and case in IN_CI["aio"]) or (name, *case) == UNFORESEEN
            lacks_gpu = case[1] != "gpu0" and cupy.cuda.runtime.getDeviceCount() < 2
            marks = [pytest.mark.long] * (not in_ci) + [pytest.mark.softgpu] * lacks_gpu
            yield pytest.param(name, api, case, marks=marks, id="-".join((name, api, *case)))


@pytest.fixture(scope="module")
def clients():
    async def connected(servers):
        return await aio.connect(servers, timeout=100)

    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints, timeout=100) as client:
        awaited = asyncio.run(connected(cluster.endpoints))
        yield {"blocking": client, "aio": awaited}
        asyncio.run(awaited.close())


@pytest.fixture
def scripts(clients):
    """Return a function that creates a script. Its models are deleted after the test."""
    created = []
    gc.disable()  # Unlocking page-locked memory waits for the whole device, which the test would blame on the call.
    yield lambda api, arrays: created.append(Script(clients[api], arrays)) or created[-1]
    gc.enable()
    for script in created:
        script.close()


def comparable(result):
    if isinstance(result, Mapping):
        return {name: comparable(one) for name, one in result.items()}
    if isinstance(result, list | tuple):
        return list(map(comparable, result))
    if isinstance(result, np.ndarray | np.generic):
        return str(result.dtype), result.shape, result.tobytes()
    assert isinstance(result, int | str)
    return result


def current_state(gpu):
    return cupy.cuda.runtime.getDevice(), cupy.cuda.get_current_stream(gpu).ptr


def forget_streams_like_cupy_14_2(monkeypatch):
    """After `with stream:`, that release returns to the default stream, and not to the one selected with `use()`."""
    monkeypatch.setattr(cupy.cuda.Stream, "__enter__", cupy.cuda.Stream.use)
    monkeypatch.setattr(cupy.cuda.Stream, "__exit__", lambda *_: cupy.cuda.Stream.null.use() and None)


@pytest.fixture(scope="module")
def numpy_results():
    return {}


@pytest.mark.parametrize(("name", "api", "case"), list(cases()))
def test_a_door_gives_the_result_of_numpy(scripts, numpy_results, monkeypatch, name, api, case):
    """The arguments are still being computed, and another stream is busy. The call waits only for the arguments, and
    leaves the current device and stream as they were.
    """
    stream_kind, gpus, dtype, layout = case
    (gpu, current), strided, door = GPUS[gpus], layout == "strided", DOORS[name]
    if (name, dtype) not in numpy_results:
        numpy_results[name, dtype] = comparable(door.run(scripts("blocking", OnHost(dtype, strided=False))))
    cupy.cuda.Device(gpu).use()
    # The null stream waits for blocking streams. So if the caller's stream does not, a blocking one is the harder test.
    bystander = cupy.cuda.Stream(non_blocking=stream_kind != "non-blocking").use()
    if SOFTWARE_DEVICE:
        keep_busy(cupy, "bystander")
    STREAMS[stream_kind]().use()
    cupy.cuda.Device(current).use()
    before = current_state(gpu)
    forget_streams_like_cupy_14_2(monkeypatch)
    if SOFTWARE_DEVICE:
        control.clear_counts()

    found = comparable(door.run(scripts(api, OnGpu(dtype, strided, gpu))))

    assert found == numpy_results[name, dtype]
    assert current_state(gpu) == before
    if SOFTWARE_DEVICE:
        assert (control.count("run bystander"), control.count("cudaDeviceSynchronize")) == (0, 0)
        assert gpu != current or control.count(f"use device {1 - gpu}") == 0
    bystander.synchronize()


def test_the_rule_holds_with_per_thread_default_streams():
    """CuPy reads the variable at import, so the cases of the default stream run again in another process."""
    selected = f"{__file__}::{test_a_door_gives_the_result_of_numpy.__name__}"
    command = [sys.executable, "-m", "pytest", "-q", "-m", "not long", "-k", "default", selected]
    environment = os.environ | {"CUPY_CUDA_PER_THREAD_DEFAULT_STREAM": "1", "PYTEST_ADDOPTS": ""}
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout


def test_every_place_for_an_array_has_a_door():
    """After you add such an argument or result, add a scenario to doors.py."""
    blocking = {place for door in DOORS.values() for place in door.places} | set(NO_DEVICE_ARRAYS)
    awaited = {place for door in DOORS.values() if door.has_aio for place in door.places}
    recorded = set(api_record.places())
    assert sorted(recorded - blocking - {f"aio.{place}" for place in awaited}) == []
    assert sorted(blocking - {place.removeprefix("aio.") for place in recorded}) == []


def test_a_new_argument_or_result_is_noticed():
    line = "paramserver.Model.merge(other: Mapping[str, NewType], step: int, how: Literal['sum'], *rest) -> Any"
    assert sorted(api_record.places(line)) == ["Model.merge", "Model.merge(other)", "Model.merge(rest)"]


def test_lists_of_gpu_scalars_are_rejected(scripts):
    script, scalars = scripts("blocking", None), list(cupy.asarray(np.arange(5)))
    with pytest.raises(InvalidArgument, match="tensor 'b': expected an array of floats, received list"):
        script.open({"b": (5,)}, initial={"b": scalars})
    model = script.open(tables=TABLES)
    with pytest.raises(InvalidArgument, match="keys of table 'ids': a list of GPU arrays; stack them"):
        model.tables["ids"].lookup(scalars)
    with pytest.raises(InvalidArgument, match="tensor 'b': list cannot be read"):
        model.push_pull({"b": scalars}, rows={}, partial=True)


def test_a_gathered_loss_arrives_as_a_numpy_array(scripts):
    (loss,) = scripts("blocking", None).open().gather(OnGpu("float16", False, 0).floats(0.5), step=0)
    assert comparable(loss) == comparable(np.array(0.5, np.float16))


def test_tracked_state_rejects_a_cupy_array():
    """It would be restored as a NumPy array."""
    with pytest.raises(InvalidArgument, match=r"state\['mean'\] is a .*ndarray, which cannot be stored"):
        plain_data.dumps({"mean": cupy.zeros(1)}, "state", 1000)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("layout", ["dense", "strided"])
def test_denormals_and_rounding_match_numpy(scripts, dtype, layout):
    """Gradients are rounded to nearest, and denormals survive in both directions, although CuPy flushes them."""
    gradient = np.concatenate([np.random.default_rng(1).standard_normal(99), values(99) * 1e-40]).astype(dtype)
    model = scripts("blocking", None).open({"w": (198,)}, optimizer=paramserver.sgd(1), initial={"w": gradient * 0})
    step = 1 if layout == "dense" else 2
    array = cupy.asarray(np.repeat(gradient, step))[::step]
    model.push_pull({"w": array}, out={"w": array}).result()
    assert array.get().tobytes() == (0 - gradient.astype(np.float32)).astype(dtype).tobytes()
