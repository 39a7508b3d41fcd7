"""The host's waits for the GPU and its pageable copies do not grow with the number of tensors."""

import asyncio
import gc

import cupy
import numpy as np
import pytest

import paramserver
from paramserver import aio
from paramserver.lab.cluster import Cluster
from paramserver.worker.device import batches
from tests.adapters.gpu.doors import DIM, DOORS, KEYS, SGD, Script, values
from tests.adapters.gpu.placements import OnGpu
from tests.softgpu import control
from tests.unit.worker.device.helpers import Foreign, pending

pytestmark = [pytest.mark.cupy, pytest.mark.softgpu]

FEW, MANY = 2, 8
PER_TENSOR = {"digest_of_replaced_entries", "track"}
"""The documentation lists these calls as exceptions."""


class Uncounted(OnGpu):
    """CuPy arrays that the test neither delays nor reads, so that all waits and copies are the client's."""

    def read(self, array):
        return None

    def copy(self, array):
        return array

    def _stored(self, values):
        return cupy.asarray(values)


@pytest.fixture(scope="module")
def servers():
    with Cluster(1) as cluster:
        yield cluster.endpoints


@pytest.fixture(scope="module")
def clients(servers):
    async def connected():
        return await aio.connect(servers, timeout=100)

    with paramserver.connect(servers, timeout=100) as client:
        awaited = asyncio.run(connected())
        yield {"blocking": client, "aio": awaited}
        asyncio.run(awaited.close())


def cost(run, script):
    """Return the waits and pageable copies of a scenario."""
    gc.collect()
    control.clear_counts()
    try:
        run(script)
        return control.waits(), control.count("pageable copy")
    finally:
        script.close()


def cases():
    for name, door in DOORS.items():
        if name in PER_TENSOR:
            continue
        yield name, "blocking", "dense"
        yield name, "aio" if door.has_aio else "blocking", "strided"


@pytest.mark.parametrize(("name", "api", "layout"), list(cases()))
@pytest.mark.each_value
def test_a_door_costs_the_same_for_more_tensors(clients, name, api, layout):
    arrays = Uncounted("float32", layout == "strided", 0)
    few, many = (cost(DOORS[name].run, Script(clients[api], arrays, copies)) for copies in (FEW, MANY))
    assert many == few


def mixed(s):
    s.open().push_pull(s.tensors("wb") | s.on_host(["scale"])).result()


def on_two_gpus(s):
    with cupy.cuda.Device(1):
        others = s.tensors(["scale"])
    arrays, model = s.tensors("wb") | others, s.open()
    model.accumulate(arrays)
    model.push_pull(out=arrays).result()


def of_another_library(s):
    arrays = {name: Foreign(array) for name, array in s.tensors().items()}
    s.open(initial=arrays).push_pull(arrays, out=arrays).result()


def with_a_table_per_tensor(s):
    names = [f"t{number}" for number in range(len(s.shapes()))]
    model = s.open(tables=dict.fromkeys(names, paramserver.table(DIM, SGD, max_rows=100, seed=1)))
    keys = {name: s.arrays.keys(KEYS) for name in names}
    model.tables.lookup(keys)
    model.tables.lookup_later(keys).result()
    rates = {name: s.arrays.floats(0.5) for name in names}
    model.push_pull(s.tensors(), rows={name: s.pair() for name in names}, table_rates=rates).result()


@pytest.mark.parametrize("run", [mixed, on_two_gpus, of_another_library, with_a_table_per_tensor])
def test_other_placements_cost_the_same_for_more_tensors(clients, run):
    few, many = (cost(run, Script(clients["blocking"], Uncounted("float32", False, 0), n)) for n in (FEW, MANY))
    assert many == few


def test_batches_keep_the_values_of_any_arrays(monkeypatch):
    """The arrays differ in type, strides and GPU. They need several batches, and one is larger than a batch."""
    monkeypatch.setattr(batches, "BATCH_BYTES", 256)
    shapes = [(3,), (), (0, 2), (5, 7), (200,), (9,), (4, 4), (1,)]
    types = [np.float16, np.float64, np.float32, np.float32, np.float32, np.int8, np.float64, np.bool_]
    expected = [np.asarray(values(shape, 1) * 9).astype(dtype) for shape, dtype in zip(shapes, types, strict=True)]
    arrays = []
    for number, host in enumerate(expected):
        with cupy.cuda.Device(int(number in (1, 5))):
            arrays.append(pending(cupy, host.T).T)

    def exact(hosts):
        return [(one.dtype, one.shape, one.tobytes()) for one in hosts]

    assert exact(batches.copy_all_to_host(arrays, "arrays")) == exact(expected)
    changed = [np.asarray(one == 0, one.dtype) for one in expected]
    batches.copy_all_to_device(changed, arrays, "arrays")
    assert exact(batches.copy_all_to_host(arrays, "arrays")) == exact(changed)
