"""Parameter groups, clipping, buffers and gathers through the NumPy API, on real servers."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster, ServerOptions
from tests.process.param_groups_helpers import GRADIENTS, ONES, grouped, plain
from tests.process.small import SMALL
from tests.process.timeouts import CALM


@pytest.fixture(scope="module")
def cluster():
    with Cluster(options=ServerOptions(flags=(*SMALL.flags, *CALM))) as running:
        yield running


def test_leader_kill_between_sum_and_apply_changes_nothing(cluster):
    """A leader dies during a clipped step. Both ranks get the expected norm, per-group weight decay and buffer."""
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


def test_misuse_of_parameter_groups_is_rejected(cluster):
    """A model rejects invalid hyperparameters, and can still make its step."""
    with paramserver.connect(cluster.endpoints) as client:
        model = grouped(client, "rejecting")
        for wrong, pattern in (({"lr": -1}, "finite number >= 0"), ({"beta1": 0}, "no 'beta1'"), ([{}], "2 parameter")):
            with pytest.raises(errors.InvalidArgument, match=pattern):
                model.push_pull(GRADIENTS, hyperparameters=wrong)
        assert model.push_pull(GRADIENTS).result().version == 1


def test_checkpoint_keeps_per_tensor_step_counts(cluster, tmp_path):
    """One of 1,500 small tensors has had an extra Adam step. A loaded copy takes the same next step as the original."""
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
    """A restarted rank that repeats a gather gets the original result. If it skips one, the other rank is not
    blocked.
    """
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
