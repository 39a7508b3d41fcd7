"""Compares JAX training on real servers with single-process optax, with and without faults."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import paramserver
from paramserver.lab.cluster import Cluster
from tests.process.jobs import job_of

ROOT = Path(__file__).parents[3]
STEPS, BATCH, CLASSES, SEED = 200, 32, 10, 3
RTOL = 1e-5
SGD = (paramserver.sgd(0.05), lambda: optax.sgd(0.05))
ADAM = (paramserver.adam(1e-3), lambda: optax.adam(1e-3))
TIMEOUT_S = 90
EXAMPLE_STEPS = 200


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster() as running:
        running.start()
        yield running


def batch(rank: int, step: int) -> tuple[np.ndarray, np.ndarray]:
    random = np.random.default_rng([SEED, rank, step])
    x = random.standard_normal((BATCH, 8, 8, 1), dtype=np.float32)
    quarters = x.reshape(BATCH, 2, 4, 2, 4).mean((2, 4)).reshape(BATCH, 4)
    return x, quarters.argmax(1) + 4 * (quarters.sum(1) > 0)


def initial() -> Any:
    keys = jax.random.split(jax.random.key(SEED), 3)
    return {
        "conv": [
            {"w": jax.random.normal(keys[0], (3, 3, 1, 8)) / 3, "b": jnp.zeros(8)},
            {"w": jax.random.normal(keys[1], (3, 3, 8, 16)) / 9, "b": jnp.zeros(16)},
        ],
        "dense": {"w": jax.random.normal(keys[2], (64, CLASSES)) / 8, "b": jnp.zeros(CLASSES)},
    }


def loss(params: Any, x: Any, labels: Any) -> Any:
    for layer in params["conv"]:
        x = jax.lax.conv_general_dilated(x, layer["w"], (1, 1), "SAME", dimension_numbers=("NHWC", "HWIO", "NHWC"))
        x = jnp.tanh(x + layer["b"])
        x = jax.lax.reduce_window(x, 0.0, jax.lax.add, (1, 2, 2, 1), (1, 2, 2, 1), "VALID") / 4
    logits = x.reshape(BATCH, -1) @ params["dense"]["w"] + params["dense"]["b"]
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


loss_and_gradient = jax.jit(jax.value_and_grad(loss))


def optax_reference(transformation: optax.GradientTransformation, ranks: int) -> tuple[list[float], Any]:
    """Run optax in one process on the ranks' mean gradient. Return rank 0's losses and the final weights."""
    params = initial()
    state = transformation.init(params)
    losses = []
    for step in range(STEPS):
        per_rank = [loss_and_gradient(params, *batch(rank, step)) for rank in range(ranks)]
        losses.append(float(per_rank[0][0]))
        mean = jax.tree.map(lambda *grads: sum(grads) / ranks, *(grads for _, grads in per_rank))
        updates, state = transformation.update(mean, state, params)
        params = optax.apply_updates(params, updates)
    return losses, params


def on_servers(
    cluster: Cluster,
    name: str,
    optimizer: Any,
    *,
    rank: int = 0,
    ranks: int = 1,
    as_optax: bool = False,
    at_step: Callable[[int], None] = lambda _: None,
) -> tuple[list[float], Any, str]:
    losses = []
    with paramserver.connect(cluster.endpoints, timeout=60) as client:
        opt = paramserver.jax.optimizer(client, name, optimizer, ranks=ranks, rank=rank)
        state = opt.init(initial())
        params = opt.pull()
        for step in range(STEPS):
            at_step(step)
            value, grads = loss_and_gradient(params, *batch(rank, step))
            losses.append(float(value))
            if as_optax:
                updates, state = opt.update(grads, state, params)
                params = optax.apply_updates(params, updates)
            else:
                params, state = opt.step(grads, state)
        return losses, params, opt.model.pull().digest()


def assert_matches(actual: tuple[list[float], Any], expected: tuple[list[float], Any]) -> None:
    assert expected[0][-1] < 0.9 * expected[0][0], "the reference loss must fall"
    np.testing.assert_allclose(actual[0], expected[0], rtol=RTOL)
    for leaf, expected_leaf in zip(jax.tree.leaves(actual[1]), jax.tree.leaves(expected[1]), strict=True):
        # Scale the tolerance by the tensor's magnitude, because a relative tolerance fails for weights near zero.
        np.testing.assert_allclose(leaf, expected_leaf, rtol=RTOL, atol=RTOL * float(jnp.abs(expected_leaf).max()))


@pytest.mark.parametrize(("optimizer", "reference"), [SGD, ADAM], ids=["sgd", "adam"])
@pytest.mark.rotating(1)
def test_one_rank_matches_optax(cluster: Cluster, optimizer: Any, reference: Any) -> None:
    losses, params, _ = on_servers(cluster, f"one-{optimizer}", optimizer)
    assert_matches((losses, params), optax_reference(reference(), 1))


@pytest.mark.parametrize(("optimizer", "reference"), [SGD, ADAM], ids=["sgd", "adam"])
@pytest.mark.rotating(1)
def test_two_ranks_match_optax_on_the_mean_gradient(cluster: Cluster, optimizer: Any, reference: Any) -> None:
    """After 200 steps, both ranks have identical weights, which match single-process optax."""
    with ThreadPoolExecutor(2) as threads:
        ends = [
            end.result(TIMEOUT_S)
            for end in [
                threads.submit(on_servers, cluster, f"two-{optimizer}", optimizer, rank=rank, ranks=2)
                for rank in range(2)
            ]
        ]
    assert ends[0][2] == ends[1][2]
    assert_matches(ends[0][:2], optax_reference(reference(), 2))


def test_optax_style_update_matches_optax(cluster: Cluster) -> None:
    losses, params, _ = on_servers(cluster, "manner", ADAM[0], as_optax=True)
    assert_matches((losses, params), optax_reference(ADAM[1](), 1))


def test_steps_report_their_loss_and_their_times(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paramserver.worker.push.meter.PERIOD_S", 0.0)
    params = {"w": jnp.ones(3)}
    with paramserver.connect(cluster.endpoints) as client:
        optimizer = paramserver.jax.optimizer(client, "watched", paramserver.sgd(0.1), rank=0, ranks=1)
        state = optimizer.init(params)
        for step in range(0, 6, 2):
            updates, state = optimizer.update(params, state, params, scalars={"loss": jnp.float32(step)})
            params, state = optimizer.step(updates, state, scalars={"loss": jnp.bfloat16(step + 1)})
        assert optimizer.step_times.committing > 0
    job = cluster.wait_for(lambda: job_of(cluster.endpoints, "watched"), "the job")
    assert job.ranks[0].device == str(jax.devices()[0])
    assert job.scalars[0].curve == tuple((step, step) for step in range(6))


@pytest.mark.long
def test_training_is_bit_identical_when_a_server_is_killed(cluster: Cluster) -> None:
    """A leader is killed at step 60 and restarted at step 140. The losses and weights equal a fault-free run."""
    baseline = on_servers(cluster, "calm", ADAM[0])
    killed: list[int] = []

    def kill(step: int) -> None:
        if step == 60:
            killed.append(cluster.leader_of(1))
            cluster.kill(killed[0])
        if step == 140:
            cluster.start_server(killed[0])

    losses, params, digest = on_servers(cluster, "disturbed", ADAM[0], at_step=kill)
    assert killed
    assert losses == baseline[0]
    assert digest == baseline[2]
    for leaf, expected_leaf in zip(jax.tree.leaves(params), jax.tree.leaves(baseline[1]), strict=True):
        assert np.array_equal(leaf, expected_leaf)


# --- examples/custom_loops/embed_jax.py


def launch_example(servers: str, model: str) -> subprocess.Popen[str]:
    args = [
        "launch",
        "-n",
        "2",
        "--servers",
        servers,
        "--",
        sys.executable,
        str(ROOT / "examples/custom_loops/embed_jax.py"),
    ]
    return subprocess.Popen(
        [sys.executable, "-m", "paramserver", *args, str(EXAMPLE_STEPS), model],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.mark.long
def test_example_survives_a_killed_worker(cluster: Cluster) -> None:
    """Rank 1 is killed at step 50 and restarted. The example converges to the same digest as a fault-free run."""
    with launch_example(cluster.endpoints, "example-calm") as job:
        try:
            baseline, error = job.communicate(timeout=TIMEOUT_S)
        finally:
            job.kill()
    assert job.returncode == 0, error
    with launch_example(cluster.endpoints, "example-disturbed") as job:
        watchdog = threading.Timer(TIMEOUT_S, job.kill)
        watchdog.start()
        try:
            assert job.stdout is not None
            assert job.stderr is not None
            pids = [int(pid) for pid in re.findall(r"\d+", job.stderr.readline().partition("processes")[2])]
            while not (line := job.stdout.readline()).startswith("[1] step 50,"):
                assert line, job.stderr.read()
            os.kill(pids[1], signal.SIGKILL)
            out, error = job.stdout.read(), job.stderr.read()
            job.wait(TIMEOUT_S)
        finally:
            watchdog.cancel()
            job.kill()
    assert job.returncode == 0, error
    assert re.search(r"rank 1 was killed by SIGKILL after [\d.]+ s: restart 1 of 3", error), error
    ends = [
        dict(re.findall(r"^\[(\d)\] (step 200, digest .*, loss 0\.\d+)$", text, re.MULTILINE))
        for text in (baseline, out)
    ]
    assert set(ends[0]) == {"0", "1"}, baseline
    assert len(set(ends[0].values())) == 1
    assert ends[1] == ends[0]
    first, last = (
        float(re.search(pattern, baseline)[1]) for pattern in (r"step 0, loss ([\d.]+)", r"digest .*, loss ([\d.]+)")
    )  # type: ignore[index]
    assert last < first / 4


def test_parameter_groups_schedule_and_clipping_match_optax(cluster: Cluster) -> None:
    """Five AdamW steps with masked weight decay give the same gradient norms and weights as optax."""
    params = {"w": jnp.ones((3, 2)), "b": jnp.ones(2)}
    schedule = optax.linear_schedule(0.1, 0.01, 5)
    theirs = optax.chain(
        optax.clip_by_global_norm(1.0), optax.adamw(schedule, weight_decay=0.1, mask={"w": True, "b": False})
    )
    expected, their_state = params, theirs.init(params)
    groups = [{"params": ["b"], "weight_decay": 0.0}]
    with paramserver.connect(cluster.endpoints) as client:
        spec = paramserver.adamw(weight_decay=0.1)
        ours = paramserver.jax.optimizer(client, "groups", spec, param_groups=groups, max_grad_norm=1.0)
        state = ours.init(params)
        for step in range(5):
            grads = jax.tree.map(lambda leaf, step=step: leaf * (step - 1.8), expected)
            params, state = ours.step(grads, state, hyperparameters={"learning_rate": schedule(step)})
            updates, their_state = theirs.update(grads, their_state, expected)
            expected = optax.apply_updates(expected, updates)
            assert ours.model.grad_norm == pytest.approx(float(optax.tree.norm(grads)), rel=1e-5)
    for name in params:
        np.testing.assert_allclose(params[name], expected[name], rtol=1e-4)


@pytest.mark.parametrize("mode", [paramserver.asp(), paramserver.ssp(2)], ids=str)
@pytest.mark.rotating(1)
def test_asynchronous_ranks_match_one_shared_optax_optimizer(cluster: Cluster, mode: Any) -> None:
    """Two ranks push stale gradients in a fixed order. Each result matches one Adam that gets the same sequence."""
    shared, reference = {"w": jnp.arange(5, dtype=jnp.float32)}, optax.adam(0.1)
    moments = reference.init(shared)
    with paramserver.connect(cluster.endpoints, timeout=TIMEOUT_S) as client:
        options = {"optimizer": paramserver.adam(0.1), "ranks": 2, "mode": mode}
        ranks = [paramserver.jax.optimizer(client, f"in turn {mode}", rank=rank, **options) for rank in (0, 1)]
        states, seen = [optimizer.init(shared) for optimizer in ranks], [optimizer.pull() for optimizer in ranks]
        for rank in (0, 0, 1, 0, 1):
            grads = jax.grad(lambda params: jnp.sum(params["w"] ** 2))(seen[rank])
            updates, moments = reference.update(grads, moments)
            shared = optax.apply_updates(shared, updates)
            seen[rank], states[rank] = ranks[rank].step(grads, states[rank])
            np.testing.assert_allclose(seen[rank]["w"], shared["w"], rtol=RTOL)
        assert [state.step for state in states] == [3, 2]
