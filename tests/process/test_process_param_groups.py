"""Parameter groups, clipping, buffers and gathers through the NumPy API, on real servers."""

from __future__ import annotations

import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.model.spec import TensorSpec
from paramserver.processes.child import Child
from paramserver.worker.local_steps.opening import open_model
from tests.process.small import SMALL
from tests.process.test_process_upgrade import CALM

COMPAT = Path(__file__).resolve().parents[1] / "compat"
ONES = {name: np.ones(size, np.float32) for name, size in (("w", 5000), ("count", 1), ("b", 7))}
GRADIENTS = {"w": ONES["w"], "b": ONES["b"]}


@pytest.fixture(scope="module")
def cluster():
    with Cluster(options=ServerOptions(flags=(*SMALL.flags, *CALM))) as running:
        yield running


def grouped(client, name, rank=0, ranks=1):
    return client.model(
        name,
        ONES,
        optimizer=paramserver.sgd(1.0, weight_decay=0.5),
        param_groups=[{"params": ["b"], "weight_decay": 0.0}],
        buffers=["count"],
        max_grad_norm=1.0,
        block_bytes=4096,
        initial=ONES,
        rank=rank,
        ranks=ranks,
    )


def plain(client, name, rank=0, ranks=1):
    return client.model(name, GRADIENTS, optimizer=paramserver.sgd(1.0), initial=GRADIENTS, rank=rank, ranks=ranks)


def test_a_leader_that_is_killed_between_sum_and_apply_changes_nothing(cluster):
    with paramserver.connect(cluster.endpoints, timeout=100) as client:
        first, second = (grouped(client, "held", rank, 2) for rank in (0, 1))
        options = {"hyperparameters": {"learning_rate": 0.25}}
        opened = first.begin(**options)
        for name in GRADIENTS:
            opened.put(name, 3 * ONES[name])
        other = second.push_pull({"w": -ONES["w"]}, partial=True, buffers={"count": 9 * ONES["count"]}, **options)
        killed = cluster.leader_of(first.groups[0])
        cluster.kill(killed)
        weights = opened.finish(buffers={"count": 2 * ONES["count"]}).result()
        cluster.start_server(killed)
        assert other.result().digest() == weights.digest()
        norm = (5000 * 1.0**2 + 7 * 1.5**2) ** 0.5
        assert first.grad_norm == second.grad_norm == pytest.approx(norm)
        np.testing.assert_allclose(weights["w"], 1 - 0.25 * (1 / norm + 0.5), rtol=1e-6)
        np.testing.assert_allclose(weights["b"], 1 - 0.25 * 1.5 / norm, rtol=1e-6)
        assert weights["count"] == 2
        assert cluster.command("health", "--wait", "60").returncode == 0


def test_what_needs_groups_or_conflicts_with_them_is_rejected(cluster):
    with paramserver.connect(cluster.endpoints) as client:
        with pytest.raises(errors.InvalidArgument, match="hyperparameters needs parameter groups"):
            plain(client, "plain").push_pull(GRADIENTS, hyperparameters={"lr": 0.1})
        with pytest.raises(errors.InvalidArgument, match="max_grad_norm needs parameter groups"):
            client.model("plain", max_grad_norm=1.0)
        model = grouped(client, "rejecting")
        with pytest.raises(errors.FailedPrecondition, match="hyperparameters are sent with each push"):
            model.set_learning_rate(0.1)
        for wrong, words in (({"lr": -1}, "finite number >= 0"), ({"beta1": 0}, "no 'beta1'"), ([{}], "2 parameter")):
            with pytest.raises(errors.InvalidArgument, match=words):
                model.push_pull(GRADIENTS, hyperparameters=wrong)
        assert model.push_pull(GRADIENTS).result().version == 1


def test_a_block_with_hundreds_of_tensors_keeps_their_counts_in_a_checkpoint(cluster, tmp_path):
    ones = {f"t{at}": np.ones(2, np.float32) for at in range(1500)}
    with paramserver.connect(cluster.endpoints) as client:
        model = client.model("many", ones, optimizer=paramserver.adam(), param_groups=[], initial=ones, rank=0)
        model.push_pull({"t3": ones["t3"]}, partial=True).result()
        model.save(tmp_path / "many.npz")
        client.load(tmp_path / "many.npz", name="copy")
        weights = model.push_pull(ones).result()
        assert client.model("copy", rank=0).push_pull(ones).result().digest() == weights.digest()
        np.testing.assert_allclose([weights["t3"], weights["t4"]], [[0.998] * 2, [0.999] * 2], rtol=1e-6)


def test_gather_is_safe_for_a_rank_that_restarts_alone(cluster):
    with paramserver.connect(cluster.endpoints, timeout=100) as client, ThreadPoolExecutor(1) as pool:
        first, second = (plain(client, "gathering", rank, 2) for rank in (0, 1))
        with pytest.raises(errors.DeadlineExceeded, match="gather for step 0"):
            first.gather({"loss": 0.5}, step=0, timeout=0.2)
        assert second.gather(np.float32(2), step=0) == first.gather({"loss": 0.5}, step=0) == [{"loss": 0.5}, 2]
        with pytest.raises(errors.FailedPrecondition, match="key="):
            first.gather(1, step=0)
        with pytest.raises(errors.InvalidArgument, match="limit is 65536"):
            first.gather(np.zeros(10_000), step=0, key="large")
        second.close()
        second = plain(client, "gathering", 1, 2)
        assert second.gather("another value", step=0) == [{"loss": 0.5}, 2]
        for future in [model.push_pull(GRADIENTS) for model in (first, second)]:
            future.result()
        # Rank 1 restarts after the step, and never makes the call that follows it.
        second.close()
        second = plain(client, "gathering", 1, 2)
        waiting = pool.submit(first.gather, "late", step=0)
        pushed = second.push_pull(GRADIENTS)
        assert (waiting.result(), waiting.result().ranks) == (["late"], (0,))
        assert first.push_pull(GRADIENTS).result().version == pushed.result().version == 2


def assert_rounds_fall_back(client, name):
    """A DiLoCo script of the older release must still run: without buffers, and a NaN skips the round for all."""
    zeros = {"w": np.zeros(2, np.float32), "mean": np.zeros(2, np.float32)}
    tensors = [TensorSpec("w", (2,)), TensorSpec("mean", (2,), buffer=True)]
    options = {"mode": paramserver.rounds(), "non_finite": paramserver.NonFinite.SKIP}
    with open_model(client, name, tensors, paramserver.sgd(1.0), zeros, **options) as model:
        assert list(model.join()) == ["w"]
        done = model.contribute({"w": np.float32([1, np.nan])}).result()
        assert (done.round, done.excluded, done.weights["w"].tolist()) == (1, True, [0, 0])


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_new_features_are_rejected_until_all_servers_of_8a74d9f_are_upgraded(tmp_path):
    with tarfile.open(COMPAT / "release-8a74d9f.tar.xz") as stored:
        stored.extractall(tmp_path / "release", filter="data")
    older = {"PYTHONPATH": str(tmp_path / "release"), "PYTHONSAFEPATH": "1"}
    options = ServerOptions(flags=(*SMALL.flags, *CALM), environment=older)
    with Cluster(folder=tmp_path / "cluster", options=options) as cluster:
        with paramserver.connect(cluster.endpoints, timeout=100) as client:
            model = plain(client, "old")
            for node in cluster.servers:
                model.push_pull(GRADIENTS).result()
                with pytest.raises(errors.FailedPrecondition, match=r"parameter groups.*older version"):
                    grouped(client, "new")
                with pytest.raises(errors.FailedPrecondition, match="older version"):
                    model.gather(1, step=0)
                assert_rounds_fall_back(client, f"rounds {node}")
                healthy = cluster.command("health", "--wait", "60", "--without", str(node))
                assert healthy.returncode == 0, healthy.stdout + healthy.stderr
                replaced = cluster.servers[node]
                assert replaced.terminate(60) == 0
                cluster.servers[node] = Child(replaced.name, replaced.command, replaced.log)
                cluster.start_server(node)
            assert cluster.command("health", "--wait", "60").returncode == 0
            assert model.gather(1, step=0) == [1]
            assert model.push_pull(GRADIENTS).result()["b"].tolist() == [-3.0] * 7
            assert grouped(client, "new").push_pull(GRADIENTS).result().version == 1
        script = "import paramserver, sys; paramserver.connect(sys.argv[1]).model('new')"
        old = cluster.start_child("old client", [sys.executable, "-c", script, cluster.endpoints], older)
        assert old.wait(60) == 1
        assert "optimizer: expected one of" in old.last_words() + old.output()
