"""Tests the bundled training loop with CuPy, including recovery from device failures."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from paramserver import errors
from paramserver.numerics.codecs import Codec
from paramserver.numerics.optimizers import Sgd
from paramserver.worker.api.client.client import connect
from paramserver.worker.bundled.training import train as loop
from paramserver.worker.bundled.training.config import TrainConfig
from paramserver.worker.bundled.training.events import Connected, Event
from paramserver.worker.bundled.training.train import TrainResult, train
from paramserver.worker.device import Device
from tests.softgpu import control
from tests.unit.worker.device.helpers import (
    device_of,
    failing_allocations,
)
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


@pytest.mark.cupy
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"network": "mlp", "codec": Codec.BF16, "weights_codec": Codec.FP16}, id="mlp"),
        pytest.param({"network": "cnn", "codec": Codec.FP16}, id="cnn", marks=pytest.mark.long),
        pytest.param({"network": "mlp", "precision": "mixed", "codec": Codec.BF16}, id="mixed", marks=pytest.mark.long),
    ],
)
def test_training_on_cupy_agrees_with_numpy(
    options: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The devices add in different orders, so their losses are only close. Only NumPy claims to be reproducible."""
    on_numpy, _ = Run(tmp_path, monkeypatch).train("numpy", **options)
    with device_of("cupy") as device:
        on_cupy, events = Run(tmp_path, monkeypatch).train("auto", **options)
    assert on_cupy.evaluation.loss == pytest.approx(on_numpy.evaluation.loss, rel=1e-2)
    (connected,) = [event for event in events if isinstance(event, Connected)]
    assert (connected.device, connected.hardware) == ("cupy", device.description)
    assert on_numpy.bit_identical_claimed
    assert not on_cupy.bit_identical_claimed


@pytest.fixture
def undisturbed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The digest of a run on CuPy without failures."""
    (tmp_path / "undisturbed").mkdir()
    return Run(tmp_path / "undisturbed", monkeypatch).train("cupy")[0].digest


@pytest.mark.cupy
def test_step_is_retried_once_after_out_of_memory(
    undisturbed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One allocation fails, so the loop frees the memory pools and retries. The final weights are unaffected."""
    freed = []
    monkeypatch.setattr(Device, "free", lambda self, free=Device.free: freed.append(free(self)))
    with _failing_after_pull(times=1):
        assert Run(tmp_path, monkeypatch).train("cupy")[0].digest == undisturbed
    assert len(freed) == 1


@pytest.mark.cupy
def test_second_out_of_memory_stops_the_run_before_the_step_is_sent(
    undisturbed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A step and its retry both run out of memory, so nothing is applied. A restart finishes with the
    correct weights.
    """
    run = Run(tmp_path, monkeypatch)
    with _failing_after_pull(times=2), pytest.raises(errors.DeviceOutOfMemory, match="computing a gradient"):
        run.train("cupy")
    assert run.cluster.applied == []
    assert run.train("cupy")[0].digest == undisturbed


@pytest.mark.cupy
@pytest.mark.softgpu
def test_device_failure_stops_the_run_immediately(
    undisturbed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The device fails in the third step, so only two steps are applied. A restart finishes with the correct
    weights.
    """
    run = Run(tmp_path, monkeypatch)
    with device_of("cupy"):
        control.fail("run gather", control.LAUNCH_FAILURE, after=2)
        with pytest.raises(errors.DeviceFailed, match="cudaErrorLaunchFailure"):
            run.train("cupy")
    assert {version for _, version in run.cluster.applied} == {1, 2}
    assert run.train("cupy")[0].digest == undisturbed


@contextlib.contextmanager
def _failing_after_pull(times: int) -> Iterator[None]:
    """After `Link.pull`, make the next `times` gradient computations run out of memory midway."""
    original = loop.Link.pull

    def pull(self: Any, **options: Any) -> Any:
        stack.enter_context(failing_allocations([5 + 6 * number for number in range(times)]))
        return original(self, **options)

    with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as stack:
        patch.setattr(loop.Link, "pull", pull)
        yield
