"""Learning rate changes and saves during training on real servers are bit-identical to a NumPy reference."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import numpy as np
import pytest

import paramserver
from paramserver.cli import entry
from paramserver.lab.cluster import Cluster
from paramserver.numerics.types import float32
from paramserver.worker.checkpoint.files import read
from tests.process.small import SMALL
from tests.process.training import PATIENT_S

ELEMENTS, STEPS, KILL_AT = 20_000, 10, 5


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A shared cluster. Each test first restarts any server that an earlier test killed."""
    with Cluster(3, folder=tmp_path_factory.mktemp("cluster"), options=SMALL) as running:
        yield running


def gradient(step: int, weights: np.ndarray) -> np.ndarray:
    noise = np.random.default_rng(step).standard_normal(ELEMENTS, dtype=np.float32)
    return weights * np.float32(0.5) + noise


@pytest.mark.timeout(120)
def test_learning_rate_changes_at_promised_step_despite_leader_kill(cluster: Cluster) -> None:
    """Two changes are scheduled in advance, and one is requested right after a leader kill. Each takes effect at the
    returned step, and a change for a past step is rejected.
    """
    initial = np.random.default_rng(7).standard_normal(ELEMENTS, dtype=np.float32)
    expected, rates = initial, {0: float32(0.5)}
    cluster.start()
    cluster.await_leaders(range(4))
    with paramserver.connect(list(cluster.addresses.values()), timeout=PATIENT_S) as client:
        model = client.model(
            "rates",
            {"w": (ELEMENTS,)},
            optimizer=paramserver.sgd(0.5),
            rank=0,
            initial={"w": initial},
            block_bytes=16384,
        )
        for step, rate in ((8, 0.01), (3, 0.1)):
            assert model.set_learning_rate(rate, from_step=step) == step
            rates[step] = float32(rate)
        weights = model.pull()
        for step in range(STEPS):
            assert weights.flat.tobytes() == expected.tobytes(), f"weights of step {step}"
            step_gradient = gradient(step, weights["w"])
            future = model.push_pull({"w": step_gradient})
            if step == KILL_AT:
                with pytest.raises(paramserver.errors.FailedPrecondition, match="the earliest possible step"):
                    model.set_learning_rate(0.3, from_step=1)
                cluster.kill(cluster.leader_of(1))
                now = model.set_learning_rate(0.05)
                assert KILL_AT <= now <= KILL_AT + 2
                rates[now] = float32(0.05)
            weights = future.result()
            rate = np.float32(rates[max(at for at in rates if at <= step)])
            expected = expected - rate * step_gradient
        assert weights.flat.tobytes() == expected.tobytes()


@pytest.mark.timeout(120)
def test_save_at_future_step_is_exact_despite_leader_kill(
    cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A save of step 6 is requested at step 3, and a leader is killed at step 5. The saved weights and momentum
    match the reference, as do later saves of the idle model.
    """
    initial = np.random.default_rng(7).standard_normal(ELEMENTS, dtype=np.float32)
    expected = [(initial, np.zeros(ELEMENTS, np.float32))]
    for step in range(STEPS):
        weights, velocity = expected[-1]
        velocity = velocity * np.float32(0.9) + gradient(step, weights)
        expected.append((weights - velocity * np.float32(0.1), velocity))
    cluster.start()
    cluster.await_leaders(range(4))
    servers = ",".join(cluster.addresses.values())
    with (
        paramserver.connect(servers, timeout=PATIENT_S) as client,
        paramserver.connect(servers, timeout=PATIENT_S) as other,
    ):
        model = client.model(
            "m",
            {"w": (ELEMENTS,)},
            optimizer=paramserver.momentum(0.1, 0.9),
            rank=0,
            initial={"w": initial},
            block_bytes=16384,
        )
        saving, pinned = [], Event()
        with ThreadPoolExecutor(1) as threads:
            for step in range(STEPS):
                if step == 5:
                    # This step produces the requested version, so the pin must be in place first.
                    cluster.wait_for(pinned.is_set, "the pin", 60)
                weights = model.pull()
                future = model.push_pull({"w": gradient(step, weights["w"])})
                if step == 3:
                    # Step 6 is in the future, so the save waits for training to reach it.
                    path = tmp_path / "ahead.safetensors"
                    asked = threads.submit(other.save, "m", path, step=6, progress=lambda *_: pinned.set())
                    saving = [asked]
                if step == KILL_AT:
                    cluster.kill(cluster.leader_of(1))
                future.result()
            saved = saving[0].result()
        assert saved.step == 6
        idle = model.save(tmp_path / "idle.npz")
        assert idle.step == STEPS
        for path, step in (("ahead.safetensors", 6), ("idle.npz", STEPS)):
            checkpoint = read(tmp_path / path)
            assert checkpoint.step == step
            assert checkpoint.weights.tobytes() == expected[step][0].tobytes()
            assert checkpoint.slots[0].tobytes() == expected[step][1].tobytes()
        with pytest.raises(paramserver.errors.FailedPrecondition, match="the earliest possible step"):
            model.save(tmp_path / "past.npz", step=2)
        assert not (tmp_path / "past.npz").exists()
    capsys.readouterr()
    assert entry.run(["model", "list", "--servers", servers]) == 0
    assert entry.run(["model", "show", "m", "--servers", servers]) == 0
    assert entry.run(["model", "save", "m", str(tmp_path / "by-hand.npz"), "--servers", servers]) == 0
    assert entry.run(["model", "save", "nobody", str(tmp_path / "x.npz"), "--servers", servers]) == 2
    shown = capsys.readouterr()
    assert "Momentum(learning_rate=0.1, momentum=0.9" in shown.out
    assert f"saved version {STEPS} of m to" in shown.out
    assert "no model 'nobody'" in shown.err
    assert (tmp_path / "by-hand.npz").read_bytes()[:2] == b"PK"
    assert read(tmp_path / "by-hand.npz").weights.tobytes() == expected[STEPS][0].tobytes()
