"""Tests the bundled training loop on the mock CuPy, including recovery from device failures."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.numerics.codecs import Codec
from paramserver.numerics.optimizers import Sgd
from paramserver.worker import errors
from paramserver.worker.api.client import connect
from paramserver.worker.bundled.training import train as loop
from paramserver.worker.bundled.training.config import TrainConfig
from paramserver.worker.bundled.training.events import Connected, Event
from paramserver.worker.bundled.training.layers import product
from paramserver.worker.bundled.training.train import TrainResult, train
from tests.unit.worker.device.helpers import device_of
from tests.unit.worker.device.standin.world import CUDARuntimeError
from tests.unit.worker.fake import FakeCluster, FakeNetwork

STEPS = 6


class Run:
    """A training run with its own fake cluster."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.cluster = FakeCluster()
        self.directory = directory
        monkeypatch.setattr(loop, "keep_memory", lambda: "")
        monkeypatch.setattr(loop, "connect", self._connect)

    def _connect(self, servers: str, **options: Any) -> Any:
        network: Any = functools.partial(FakeNetwork, self.cluster)
        return connect(list(self.cluster.addresses.values()), network=network, **options)

    def train(self, device: str, **options: Any) -> tuple[TrainResult, list[Event]]:
        events: list[Event] = []
        settings = {"steps": STEPS, "optimizer": Sgd(0.3), "batch": 16, "evaluate_every": 3, **options}
        path = self.directory / f"{device}.session"
        config = TrainConfig(servers="127.0.0.1:1", session_file=path, device=device, **settings)
        return train(config, events.append), events


@pytest.mark.parametrize(
    "options",
    [
        {"network": "mlp", "codec": Codec.BF16, "weights_codec": Codec.FP16},
        {"network": "cnn", "codec": Codec.FP16},
        {"network": "mlp", "precision": "mixed", "codec": Codec.BF16},
    ],
    ids=["mlp", "cnn", "mixed"],
)
def test_training_on_mock_cupy_is_bit_identical_to_numpy(
    options: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both devices give the same digest and evaluation. Only the NumPy run claims to be reproducible."""
    on_numpy, _ = Run(tmp_path, monkeypatch).train("numpy", **options)
    with device_of("cupy") as (_, world):
        on_cupy, events = Run(tmp_path, monkeypatch).train("auto", **options)
        assert world.counts["launch gather"] >= STEPS
    assert on_cupy.digest == on_numpy.digest
    assert on_cupy.evaluation == on_numpy.evaluation
    (connected,) = [event for event in events if isinstance(event, Connected)]
    assert (connected.device, connected.hardware) == ("cupy", "stand-in")
    assert on_numpy.bit_identical_claimed
    assert not on_cupy.bit_identical_claimed


@pytest.mark.parametrize("kind", [np.float16, np.float32])
def test_mock_matrix_product_is_bit_identical_to_numpy(kind: type) -> None:
    """The mock must add in the same order as the network does on NumPy, although that order varies by processor."""
    rng = np.random.default_rng(1)
    left, right = (rng.standard_normal(shape).astype(kind) for shape in ((256, 999), (999, 256)))
    expected = product(np, left, right)
    with device_of("cupy") as (device, _):
        xp = device.xp
        first, second = xp.asarray(left), xp.asarray(right)
        for result in (first @ second, xp.matmul(first, second), product(xp, first, second)):
            assert result.dtype == kind
            assert result.get().tobytes() == expected.tobytes()


def test_step_is_retried_once_after_out_of_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One allocation fails, so the loop frees the memory pools and retries. The final weights are unaffected."""
    on_numpy, _ = Run(tmp_path, monkeypatch).train("numpy")
    run = Run(tmp_path, monkeypatch)
    with device_of("cupy") as (_, world):
        monkeypatch.setattr(loop.Link, "pull", _failing_after_pull(world, times=1))
        on_cupy, _ = run.train("cupy")
        assert world.counts["free_all_blocks"] == 2
    assert on_cupy.digest == on_numpy.digest


def test_second_out_of_memory_stops_the_run_before_the_step_is_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A step and its retry both run out of memory, so nothing is applied. A restart finishes with the
    correct weights.
    """
    on_numpy, _ = Run(tmp_path, monkeypatch).train("numpy")
    run = Run(tmp_path, monkeypatch)
    with device_of("cupy") as (_, world), monkeypatch.context() as patch:
        patch.setattr(loop.Link, "pull", _failing_after_pull(world, times=2))
        with pytest.raises(errors.DeviceOutOfMemory, match="computing a gradient"):
            run.train("cupy")
    assert run.cluster.applied == []
    with device_of("cupy"):
        assert run.train("cupy")[0].digest == on_numpy.digest


def test_device_failure_stops_the_run_immediately(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The device fails in the third step, so only two steps are applied. A restart finishes with the correct
    weights.
    """
    on_numpy, _ = Run(tmp_path, monkeypatch).train("numpy")
    run = Run(tmp_path, monkeypatch)
    with device_of("cupy") as (_, world):
        world.fail("execute gather", CUDARuntimeError(719), after=2)
        with pytest.raises(errors.DeviceFailed, match="719"):
            run.train("cupy")
    assert {version for _, version in run.cluster.applied} == {1, 2}
    with device_of("cupy"):
        assert run.train("cupy")[0].digest == on_numpy.digest


def _failing_after_pull(world: Any, times: int) -> Any:
    """Return a `Link.pull` that makes the next `times` gradient computations run out of memory midway."""
    original = loop.Link.pull

    def pull(self: Any, **options: Any) -> Any:
        result = original(self, **options)
        for number in range(times):
            world.fail("malloc", CUDARuntimeError(2), after=10 + 11 * number)
        return result

    return pull
