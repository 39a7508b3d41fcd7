"""Tests that an optax transformation on the servers either matches optax on the mean gradient or raises."""

from __future__ import annotations

import itertools
from concurrent.futures import ThreadPoolExecutor

import flax.linen
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training.train_state import TrainState

import paramserver
from paramserver import errors
from paramserver.jax import optimizer
from paramserver.lab.cluster import Cluster

STEPS = 6
PARAMS = {"dense": {"kernel": jnp.ones((3, 2)), "bias": jnp.ones(2)}, "norm": {"scale": jnp.ones(2)}}
SCHEDULE = optax.warmup_cosine_decay_schedule(0.0, 0.1, 2, STEPS)
CLIP = optax.clip_by_global_norm(1.0)


def kernels(tree):
    return jax.tree.map_with_path(lambda path, _: getattr(path[-1], "key", None) == "kernel", tree)


RECIPE = optax.chain(CLIP, optax.adamw(SCHEDULE, weight_decay=0.5, mask=kernels))
names = map("model{}".format, itertools.count())


@pytest.fixture(scope="module")
def client():
    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints, timeout=60) as connected:
        yield connected


def gradient(params, step, rank):
    return jax.tree.map(lambda leaf: leaf * (10.0, -1.0)[rank] + step - 2.5, params)


def by_optax(transformation, ranks):
    params, state = PARAMS, transformation.init(PARAMS)
    for step in range(STEPS):
        mean = jax.tree.map(
            lambda *leaves: sum(leaves) / ranks, *(gradient(params, step, rank) for rank in range(ranks))
        )
        updates, state = transformation.update(mean, state, params)
        params = optax.apply_updates(params, updates)
    return params


def on_servers(client, inner, ranks, around=lambda opt: opt, stops=(STEPS,)):
    """Each rank is restarted at each of the stops but the last."""
    name = next(names)

    def train(rank):
        for stop in stops:
            opt = optimizer(client, name, inner, rank=rank, ranks=ranks)
            transformation = around(opt)
            state, params = transformation.init(PARAMS), opt.pull()
            with opt.model:
                for step in opt.model.steps(stop):
                    updates, state = transformation.update(gradient(params, step, rank), state, params)
                    params = optax.apply_updates(params, updates)
        return params

    with ThreadPoolExecutor(ranks) as pool:
        return list(pool.map(train, range(ranks)))[-1]


def assert_close(actual, expected, rtol=1e-4):
    for leaf, expected_leaf in zip(jax.tree.leaves(actual), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(leaf, expected_leaf, rtol=rtol, atol=rtol / 10)


@pytest.mark.parametrize(
    "transformation",
    [
        RECIPE,
        optax.chain(CLIP, optax.sgd(1.0), optax.scale_by_schedule(SCHEDULE)),
        optax.chain(optax.add_decayed_weights(0.3), optax.sgd(SCHEDULE, momentum=0.8, nesterov=True)),
        optax.named_chain(
            ("l2", optax.add_decayed_weights(SCHEDULE, {"dense": True, "norm": False})),
            ("adam", optax.adam(0.1, b1=0.5, b2=0.9, eps=0.1)),
            ("half", optax.scale(0.5)),
        ),
    ],
    ids=["adamw", "sgd", "momentum", "adam"],
)
@pytest.mark.rotating(2)
def test_server_side_chain_matches_optax_across_a_restart(client, transformation):
    assert_close(on_servers(client, transformation, 2, stops=(3, STEPS)), by_optax(transformation, 2))


@pytest.mark.parametrize(
    ("transformation", "pattern"),
    [
        (optax.lion(0.1), "cannot run scale_by_lion"),
        (optax.nadam(0.1), "scale_by_adam with nesterov=True"),
        (optax.adam(0.1, eps_root=0.1), "eps_root=0.1"),
        (optax.rmsprop(0.1), "paramserver.rmsprop"),
        (optax.chain(optax.adam(0.1), CLIP), "clip_by_global_norm at this position"),
        (optax.chain(optax.scale(2.0), optax.adam(0.1)), "scale_by_adam at this position"),
        (optax.chain(optax.trace(0.9), optax.add_decayed_weights(0.1)), "add_decayed_weights at this position"),
        (optax.masked(optax.adam(0.1), True), "masked; pass frozen="),
        (optax.MultiSteps(optax.adam(0.1), 2), r"MultiSteps; use accumulate\(\)"),
        (optax.inject_hyperparams(optax.adam)(0.1), "pass a schedule"),
        (optax.GradientTransformation(None, lambda *_: None), "cannot run the function"),
        (optax.scale_by_adam(), "only descend"),
    ],
)
def test_unsupported_transformation_is_rejected_with_its_name(client, transformation, pattern):
    with pytest.raises(errors.InvalidArgument, match=pattern):
        optimizer(client, next(names), transformation)


def test_a_mask_that_changes_is_rejected(client):
    opt = optimizer(client, next(names), optax.adamw(0.1, mask=lambda tree: jax.tree.map(jnp.all, tree)))
    with pytest.raises(errors.InvalidArgument, match=r"mask of the weight decay treats leaf 'dense\.bias'"):
        opt.step(jax.tree.map(jnp.zeros_like, PARAMS), opt.init(PARAMS))


def test_options_that_conflict_with_the_chain_are_rejected(client):
    with pytest.raises(errors.InvalidArgument, match="max_grad_norm="):
        optimizer(client, next(names), RECIPE, max_grad_norm=2.0)
    opt = optimizer(client, next(names), RECIPE)
    with pytest.raises(errors.InvalidArgument, match="hyperparameters="):
        opt.step(PARAMS, opt.init(PARAMS), hyperparameters={"learning_rate": 1.0})


@pytest.mark.parametrize(
    ("around", "ranks", "pattern"),
    [
        (lambda opt: optax.chain(CLIP, opt), 2, "clip_by_global_norm comes before.*instead of the mean.*max_grad_norm"),
        (lambda opt: optax.chain(optax.clip(1.0), optax.chain(opt)), 2, "clip comes before"),
        (lambda opt: optax.chain(opt, optax.scale_by_schedule(SCHEDULE)), 1, "scale_by_schedule comes after"),
        (lambda opt: optax.named_chain(("a", opt), ("b", optax.ema(0.9))), 1, "ema comes after"),
        (lambda opt: optax.masked(opt, True), 1, "optax.masked cannot wrap"),
        (lambda opt: optax.chain(optax.scale_by_schedule(SCHEDULE), opt), 1, "a restart does not restore"),
    ],
)
def test_outer_chain_that_would_change_the_result_is_rejected(client, around, ranks, pattern):
    with pytest.raises(errors.InvalidArgument, match=pattern):
        on_servers(client, paramserver.sgd(0.1), ranks, around, stops=(3, STEPS))


def test_linear_transformations_may_come_before_the_optimizer(client):
    def around(last):
        return optax.chain(optax.scale(0.5), optax.add_decayed_weights(0.1), last)

    assert_close(on_servers(client, paramserver.adam(0.1), 2, around), by_optax(around(optax.adam(0.1)), 2))


def test_update_rejects_parameters_that_differ_from_the_servers(client):
    """update() raises if the script rescaled the last update, or did not pull after a restart."""
    name = next(names)
    opt = optimizer(client, name, optax.sgd(0.1))
    updates, state = opt.update(PARAMS, opt.init(PARAMS), PARAMS)
    halved = optax.apply_updates(PARAMS, jax.tree.map(lambda update: update / 2, updates))
    with pytest.raises(errors.FailedPrecondition, match=r"leaf 'dense.bias'.*differs from the servers'"):
        opt.update(PARAMS, state, halved)
    opt.model.close()
    restarted = optimizer(client, name, optax.sgd(0.1), exact_resume=False)
    with pytest.raises(errors.FailedPrecondition, match=r"pull\(\)"):
        restarted.update(PARAMS, restarted.init(PARAMS), PARAMS)
    assert restarted.model.step == 1


# --- Flax, as in the guide


def batch(step):
    return jax.random.normal(jax.random.key(step), (8, 3))


def with_train_state(tx, until):
    net = flax.linen.Dense(3)
    state = TrainState.create(apply_fn=net.apply, params=net.init(jax.random.key(0), batch(0)), tx=tx)
    if ours := isinstance(tx, paramserver.jax.Optimizer):
        state = state.replace(params=tx.pull(), step=tx.model.step)

    @jax.jit
    def gradients(state, x):
        return jax.grad(lambda params: ((state.apply_fn(params, x) - x) ** 2).sum())(state.params)

    for step in range(state.step, until):
        state = state.apply_gradients(grads=gradients(state, batch(step)))
        if ours:
            state = state.replace(params=tx.weights())
    return state.params


def with_nnx(tx, until):
    net = nnx.Sequential(nnx.Linear(3, 3, rngs=nnx.Rngs(0)), nnx.LayerNorm(3, rngs=nnx.Rngs(1)))
    opt = nnx.Optimizer(net, tx, wrt=nnx.Param)
    if ours := isinstance(tx, paramserver.jax.Optimizer):
        nnx.update(net, tx.pull())
    gradients = nnx.jit(nnx.grad(lambda net, x: ((net(x) - x) ** 2).sum()))
    for step in tx.model.steps(until) if ours else range(until):
        opt.update(net, gradients(net, batch(step)))
        if ours:
            nnx.update(net, tx.weights())
    return nnx.state(net, nnx.Param)


@pytest.mark.parametrize("script", [with_train_state, with_nnx])
@pytest.mark.rotating(1)
def test_flax_matches_optax_and_resumes_bit_identically(client, script):
    """The guide's TrainState and NNX loops match plain optax. A restart at step 3 does not change the result."""

    def run(*stops):
        name = next(names)
        for stop in stops:
            tx = optimizer(client, name, RECIPE)
            params = script(tx, stop)
            tx.model.close()
        return params

    undisturbed = run(STEPS)
    assert_close(undisturbed, script(RECIPE, STEPS))
    assert_close(run(3, STEPS), undisturbed, rtol=0)
