"""Checks the client's CuPy code on a CUDA device, with one local server.

Each case runs the same calls with NumPy and with CuPy, and the results must be bit-identical. A missing synchronization
gives wrong results only while the device lags behind the host, so every CuPy array gets its values after a delay.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import cupy
import numpy as np
import numpy.typing as npt

from paramserver.errors import ParameterServerError
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.numerics.optimizers import sgd
from paramserver.worker import device as devices
from paramserver.worker.api.client.client import Client, connect
from paramserver.worker.api.link import Link
from paramserver.worker.device.caller import on_gpu
from paramserver.worker.publish.publisher import Publisher
from paramserver.worker.types.table_spec import table

SHAPES = {"matrix": (100, 100), "vector": (4099,)}
DIM = 8
BUSY_CYCLES = 20_000_000
_BUSY = """
extern "C" __global__ void busy(long long cycles) {
    for (long long start = clock64(); clock64() - start < cycles;) {}
}
"""


class Case(NamedTuple):
    name: str
    codec: str = "fp32"
    dtype: str = "float32"
    own_stream: bool = True


CASES = (
    Case("default stream", own_stream=False),
    Case("another stream"),
    Case("float16 with bf16", codec="bf16", dtype="float16"),
    Case("float64 with fp16", codec="fp16", dtype="float64"),
)


def check(number: int) -> Iterator[tuple[str, str]]:
    """Yield the name of each case and its problem, which is empty if it passed. Raises ProcessError."""
    with Cluster(1, options=ServerOptions(private=True)) as cluster, connect(cluster.endpoints) as client:
        for case in CASES:
            try:
                problem = _compare_with_numpy(client, case, number)
            except ParameterServerError as error:
                problem = f"{type(error).__name__}: {error}"
            yield case.name, problem


def _compare_with_numpy(client: Client, case: Case, number: int) -> str:
    expected = _results(client, case, devices.get("numpy"))
    device, gpu = devices.of_number(number), cupy.cuda.Device(number)
    with device.guarded("checking the GPU"), on_gpu(gpu):
        devices.get("cupy")  # This computes with cuBLAS, and explains a broken installation.
        gpu.use()  # That call may have followed LOCAL_RANK.
        with on_gpu(gpu, cupy.cuda.Stream(non_blocking=True) if case.own_stream else None):
            found = _results(client, case, device)
    differing = [call for call in expected if found[call] != expected[call]]
    return f"the result of {differing[0]} differs from the result with NumPy" if differing else ""


def _results(client: Client, case: Case, device: devices.Device) -> dict[str, object]:
    """Make each kind of call once, and return the results by call."""
    random, name = np.random.default_rng(1), f"{case.name} {device.name}"

    def floats(shape: tuple[int, ...]) -> Any:
        magnitudes = 10.0 ** random.integers(-44, 3, shape)  # They include the denormals of each type.
        return _delayed(device, (random.standard_normal(shape) * magnitudes).astype(case.dtype))

    def tensors() -> dict[str, Any]:
        return {tensor: floats(shape) for tensor, shape in SHAPES.items()}

    def read(*arrays: Any) -> list[bytes]:
        return [device.to_host(array).tobytes() for array in arrays]

    results: dict[str, object] = {}
    options: dict[str, Any] = {"optimizer": sgd(0.125), "rank": 0, "codec": case.codec, "weights_codec": case.codec}
    with client.model(name, initial=tensors(), **options) as model:
        results["initial="] = model.pull().digest()
        out = tensors()
        model.push_pull(tensors(), out=out).result()
        results["push_pull"] = read(*out.values())
        for weight in (0.3, 1.0):
            model.accumulate(tensors(), weight=weight)
        results["accumulate"] = model.push_pull().result().digest()
        results["partial=True"] = model.push_pull({"vector": floats(SHAPES["vector"])}, partial=True).result().digest()
        step = model.begin()
        for tensor, gradient in tensors().items():
            step.put(tensor, gradient)
        results["begin"] = step.finish().result().digest()
        link = Link(model, device)
        link.push_pull(tensors()).result()
        results["Link"] = read(*link.load().values())
    with client.model(f"{name} rows", rank=0, tables={"rows": table(DIM, sgd(0.125), max_rows=10, seed=1)}) as model:
        model.tables["rows"].write(_delayed(device, np.arange(1, 4)), floats((3, DIM)))
        results["lookup_later"] = read(model.tables["rows"].lookup_later(_delayed(device, np.arange(5))).result())
    with Publisher(client, f"{name} published") as publisher:
        results["publish"] = publisher.publish(tensors(), version=1).digest
    return results


def _delayed(device: devices.Device, values: npt.NDArray[Any]) -> Any:
    """Return an array on the device. On a GPU, it holds zeros until a slow kernel has finished."""
    if device.xp is np:
        return values
    ready, array = cupy.asarray(values), cupy.zeros(values.shape, values.dtype)
    cupy.RawKernel(_BUSY, "busy")((1,), (1,), (np.int64(BUSY_CYCLES),))
    array[...] = ready
    return array
