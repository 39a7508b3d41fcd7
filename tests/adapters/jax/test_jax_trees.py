"""Tests for `paramserver.jax` on a mock cluster: pytrees, devices, dtypes, the optax interface and invalid input."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import paramserver
from paramserver import errors
from paramserver.jax import Optimizer, State, named, optimizer, rebuilt
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import client_of

RATE = 0.5
"""The mock cluster always applies plain SGD with this learning rate."""


class Layer(NamedTuple):
    kernel: Any
    bias: Any


def params_of(value: float = 1.0) -> Any:
    value = float(value)
    return {
        "layers": [
            Layer(jnp.full((3, 4), value), jnp.full(4, value)),
            Layer(jnp.full((4, 2), value), jnp.full(2, value)),
        ],
        "scale": jnp.float32(value),
    }


NAMES = ["layers.0.kernel", "layers.0.bias", "layers.1.kernel", "layers.1.bias", "scale"]


@pytest.fixture
def cluster() -> FakeCluster:
    return FakeCluster()


@pytest.fixture
def client(cluster: FakeCluster) -> Iterator[paramserver.Client]:
    with client_of(cluster) as connected:
        yield connected


@pytest.fixture
def opt(client: paramserver.Client) -> Optimizer:
    return optimizer(client, "demo", paramserver.sgd(RATE))


def equal(tree: Any, value: float) -> bool:
    wanted = params_of(value)
    assert jax.tree.structure(tree) == jax.tree.structure(wanted)
    return all(
        isinstance(leaf, jax.Array) and leaf.dtype == jnp.float32 and np.array_equal(leaf, expected_leaf)
        for leaf, expected_leaf in zip(jax.tree.leaves(tree), jax.tree.leaves(wanted), strict=True)
    )


# --- inputs and outputs


def test_step_returns_updated_weights_in_the_input_structure(opt: Optimizer) -> None:
    """Each of two steps returns the SGD result as a pytree of float32 arrays, and the state counts the steps."""
    state = opt.init(params_of())
    assert state == State(0)
    assert [tensor.name for tensor in opt.model.spec.tensors] == NAMES
    assert equal(opt.pull(), 1)
    params, state = opt.step(params_of(2), state)
    assert equal(params, 1 - RATE * 2)
    assert state == State(1)
    params, state = opt.step(params_of(4), state)
    assert equal(params, 1 - RATE * 6)


def test_reopened_model_ignores_new_initial_values(client: paramserver.Client, opt: Optimizer) -> None:
    _, state = opt.step(params_of(2), opt.init(params_of()))
    opt.model.close()
    again = optimizer(client, "demo", paramserver.sgd(RATE))
    assert again.init(params_of(77)) == state
    assert equal(again.pull(), 0)


def test_second_init_is_a_no_op_and_rejects_different_shapes(opt: Optimizer) -> None:
    _, state = opt.step(params_of(2), opt.init(params_of()))
    model = opt.model
    assert opt.init(params_of(5)) == state
    assert opt.model is model
    with pytest.raises(errors.FailedPrecondition, match=r"leaf 'scale': expected shape \(\), received shape \(1,\)"):
        opt.init({**params_of(), "scale": jnp.ones(1)})


@pytest.mark.parametrize(
    ("tree", "names"),
    [
        (jnp.ones(3), ["value"]),
        ([jnp.ones(1), (jnp.ones(1), {"x": jnp.ones(1)})], ["0", "1.0", "1.1.x"]),
        ({"mlp/~/linear": {"w": np.ones(1)}, "none": None}, ["mlp.~.linear.w"]),
        ({7: jnp.ones(1)}, ["7"]),
    ],
)
def test_leaves_are_named_by_their_paths(tree: Any, names: list[str]) -> None:
    assert list(named(tree)) == names
    back = rebuilt(named(tree), like=tree)
    assert jax.tree.structure(back) == jax.tree.structure(tree)
    assert jax.tree.all(jax.tree.map(lambda leaf, expected_leaf: np.array_equal(leaf, expected_leaf), back, tree))


@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float16, jnp.float32, np.float64])
def test_step_accepts_gradients_of_any_float_dtype(opt: Optimizer, dtype: Any) -> None:
    state = opt.init(params_of())
    grads = jax.tree.map(lambda leaf: np.asarray(leaf).astype(dtype), params_of(2))
    if dtype != np.float64:  # JAX needs jax_enable_x64 for float64.
        grads = jax.tree.map(jnp.asarray, grads)
        assert grads["scale"].dtype == dtype
    assert equal(opt.step(grads, state)[0], 0)


def test_float64_gradients_are_accepted_and_parameters_rejected(opt: Optimizer) -> None:
    """With x64 enabled, init() rejects float64 parameters, and step() rounds float64 gradients to float32."""
    single = params_of()
    x64 = jax.enable_x64 if hasattr(jax, "enable_x64") else jax.experimental.enable_x64
    with x64(True):
        double = jax.tree.map(lambda leaf: leaf.astype(jnp.float64), params_of(2))
        assert double["scale"].dtype == jnp.float64
        with pytest.raises(errors.InvalidArgument, match=r"leaf 'layers.0.kernel': expected float32, received float64"):
            opt.init(double)
        state = opt.init(single)
        params, _ = opt.step(double, state)
    assert equal(params, 0)


def test_weights_stay_on_their_device_and_can_be_donated(opt: Optimizer) -> None:
    """Each step returns weights on the original device. Donating them to jit does not affect the next pull."""
    device = jax.devices()[-1]
    params = jax.device_put(params_of(), device)
    state = opt.init(params)
    consume = jax.jit(lambda tree: jax.tree.map(lambda leaf: leaf * 2, tree), donate_argnums=0)
    for step in range(4):
        params, state = opt.step(params_of(1), state)
        assert {leaf.sharding for leaf in jax.tree.leaves(params)} == {jax.sharding.SingleDeviceSharding(device)}
        kept = np.array(params["layers"][0].kernel)
        consume(params)
        assert np.array_equal(opt.pull()["layers"][0].kernel, kept), step


def test_deleted_leaf_is_rejected_before_anything_is_sent(opt: Optimizer) -> None:
    """Every call that receives a donated array raises with the leaf's name. The step can then be retried."""
    state = opt.init(params_of())
    donated = params_of()
    donated["scale"].delete()  # as donate_argnums does
    pattern = "leaf 'scale': expected an array with values, received one that was deleted; if it was donated"
    for call in (
        lambda: opt.step(donated, state),
        lambda: opt.accumulate(donated),
        lambda: opt.update(donated, state, params_of()),
        lambda: opt.update(params_of(), state, donated),
        lambda: named(donated),
    ):
        with pytest.raises(errors.InvalidArgument, match=pattern):
            call()
    assert opt.model.step == 0
    opt.step(params_of(), state)


def test_later_steps_do_not_overwrite_returned_weights(opt: Optimizer) -> None:
    state = opt.init(params_of())
    first, state = opt.step(params_of(1), state)
    for _ in range(4):
        _, state = opt.step(params_of(1), state)
    assert equal(first, 1 - RATE)


def test_step_applies_the_weighted_sum_of_accumulated_gradients(opt: Optimizer) -> None:
    state = opt.init(params_of())
    assert opt.accumulate(params_of(2), weight=0.5) == 1
    assert opt.accumulate(params_of(6), weight=0.5) == 2
    params, state = opt.step(None, state)
    assert equal(params, 1 - RATE * 4)


def test_frozen_leaves_are_not_updated(client: paramserver.Client) -> None:
    opt = optimizer(client, "demo", paramserver.sgd(RATE), frozen=["scale"])
    params, _ = opt.step(params_of(2), opt.init(params_of(3)))
    assert params["scale"] == 3
    assert np.all(np.asarray(params["layers"][0].kernel) == 3 - RATE * 2)


def test_wait_completes_a_step_that_timed_out(cluster: FakeCluster, client: paramserver.Client) -> None:
    """A step times out while rank 1 is missing. After rank 1 pushes, wait() returns the updated weights."""
    opt = optimizer(client, "demo", paramserver.sgd(RATE), ranks=2)
    state = opt.init(params_of())
    with pytest.raises(errors.DeadlineExceeded, match="step 0 of 'demo'"):
        opt.step(params_of(2), state, timeout=0.05)
    with client_of(cluster) as second:
        other = optimizer(second, "demo", paramserver.sgd(RATE), ranks=2, rank=1)
        other.init(params_of())
        pushed = other.model.push_pull(named(params_of(4)))
        params, state = opt.wait(timeout=5)
        assert equal(params, 1 - RATE * 3)
        assert state == State(1)
        assert equal(rebuilt(pushed.result(), like=params), 1 - RATE * 3)


# --- the optax interface


def test_update_works_with_optax_apply_updates(opt: Optimizer) -> None:
    params = params_of()
    state = opt.init(params)
    updates, state = opt.update(params_of(2), state, params)
    assert equal(optax.apply_updates(params, updates), 0)
    assert state == State(1)


def test_optimizer_can_be_last_in_an_optax_chain(opt: Optimizer) -> None:
    """With one rank, clipping may precede the optimizer. The update then reflects the clipped gradient."""
    chain = optax.chain(optax.clip_by_global_norm(1.0), opt)
    params = params_of()
    state = chain.init(params)
    updates, state = chain.update(params_of(100), state, params)
    elements = sum(leaf.size for leaf in jax.tree.leaves(params))
    for leaf in jax.tree.leaves(updates):
        assert np.allclose(leaf, -RATE / elements**0.5, rtol=1e-5)
    assert state[-1] == State(1)


def test_updates_follow_the_leaf_order_of_params(opt: Optimizer, client: paramserver.Client) -> None:
    """The parameters are a named tuple in reverse order. Each leaf still gets the update for its name."""

    class Reversed(NamedTuple):
        b: Any
        a: Any

    opt = optimizer(client, "pair", paramserver.sgd(RATE))
    state = opt.init({"a": jnp.zeros(2), "b": jnp.zeros(3)})
    params = Reversed(b=jnp.zeros(3), a=jnp.zeros(2))
    updates, _ = opt.update({"a": jnp.ones(2), "b": jnp.full(3, 2.0)}, state, params)
    assert np.array_equal(updates.a, [-RATE] * 2)
    assert np.array_equal(updates.b, [-RATE * 2] * 3)


def test_a_state_is_a_pytree(opt: Optimizer) -> None:
    state = opt.init(params_of())
    there = jax.tree.map(jnp.asarray, state)
    _, state = opt.step(params_of(1), there)
    assert state == State(1)


# --- inside jit


@pytest.mark.parametrize("call", ["init", "step", "update", "accumulate", "state", "named"])
def test_call_inside_jit_raises_with_advice(opt: Optimizer, call: str) -> None:
    """Each call rejects a tracer and explains what to jit instead. The model is unchanged and still usable."""
    state = opt.init(params_of())
    plain = params_of(1)
    calls: dict[str, Callable[[Any, Any], Any]] = {
        "init": lambda tree, _: optimizer(opt._client, "other", paramserver.sgd(RATE)).init(tree),
        "step": lambda tree, _: opt.step(tree, state),
        "update": lambda tree, _: opt.update(tree, state, plain),
        "accumulate": lambda tree, _: opt.accumulate(tree),
        "named": lambda tree, _: named(tree),
        "state": lambda _, there: opt.step(plain, there),
    }
    shown = "step" if call == "state" else call
    leaf = "the state" if call == "state" else "leaf 'layers.0.kernel'"
    pattern = rf"{shown}\(\) inside jit.*{leaf}: expected an array, received a tracer; jit only the function"
    with pytest.raises(errors.InvalidArgument, match=pattern):
        jax.jit(lambda tree, there: calls[call](tree, there) and 0)(params_of(), state)
    assert opt.model.step == 0
    assert equal(opt.step(params_of(2), state)[0], 0)


# --- bad input

BAD = errors.InvalidArgument
KERNEL = r"'layers\.0\.kernel'"


def with_leaf(leaf: str, value: Any) -> Any:
    tree = params_of(2)
    if leaf != "kernel":
        return {**tree, leaf: value}
    return {**tree, "layers": [tree["layers"][0]._replace(kernel=value), tree["layers"][1]]}


@pytest.mark.parametrize(
    ("leaf", "value", "kind", "pattern"),
    [
        ("kernel", jnp.ones((3, 4)).at[1, 2].set(jnp.nan), errors.NonFinite, f"step 0: nan in .*{KERNEL} at element 6"),
        ("scale", jnp.float32(jnp.inf), errors.NonFinite, "step 0: inf in tensor 'scale' at element 0"),
        ("kernel", jnp.ones((4, 3)), BAD, rf"{KERNEL}: expected shape \(3, 4\), received shape \(4, 3\)"),
        ("kernel", jnp.ones((3, 4), jnp.int32), BAD, f"{KERNEL}: expected floats, received int32"),
        ("scale", jax.random.key(0), BAD, "leaf 'scale': expected an array of floats, received"),
        ("scale", "1.0", BAD, "leaf 'scale': expected an array, received str"),
        ("scale", None, BAD, r"'scale': expected shape \(\), received nothing"),
        ("more", jnp.ones(1), BAD, "'more': expected a tensor of the model, received an unknown one"),
    ],
)
def test_invalid_gradient_is_rejected_with_the_leaf_name(
    opt: Optimizer, leaf: str, value: Any, kind: type[Exception], pattern: str
) -> None:
    """step() and update() reject non-finite, misshapen, mistyped, missing and extra leaves, and send nothing."""
    state = opt.init(params_of())
    grads = with_leaf(leaf, value)
    for call in (lambda: opt.step(grads, state), lambda: opt.update(grads, state, params_of())):
        with pytest.raises(kind, match=pattern):
            call()
    with pytest.raises(errors.InvalidArgument, match=r"step\(\): a pytree without leaves"):
        opt.step({}, state)
    assert equal(opt.step(params_of(2), state)[0], 0), "nothing was sent"


def test_gradient_above_reject_norm_is_rejected(client: paramserver.Client) -> None:
    opt = optimizer(client, "demo", paramserver.sgd(RATE), reject_norm=10.0)
    state = opt.init(params_of())
    with pytest.raises(errors.NormTooLarge, match="gradient of step 0: expected a norm of at most 10, received"):
        opt.step(params_of(1e20), state)
    assert opt.model.counts.rejected == 1


def test_reopening_with_different_shapes_reports_both_specs(client: paramserver.Client, opt: Optimizer) -> None:
    opt.init(params_of())
    other = optimizer(client, "demo", paramserver.sgd(RATE))
    with pytest.raises(errors.SpecMismatch) as caught:
        other.init({**params_of(), "scale": jnp.ones(7)})
    assert [tensor.shape for tensor in caught.value.asked.tensors if tensor.name == "scale"] == [(7,)]
    assert [tensor.shape for tensor in caught.value.found.tensors if tensor.name == "scale"] == [()]


@pytest.mark.parametrize(
    ("params", "pattern"),
    [
        (with_leaf("scale", jnp.bfloat16(1)), r"leaf 'scale': expected float32, received bfloat16; .*astype\(jnp"),
        (with_leaf("kernel", jnp.ones(3, jnp.int32)), r"leaf 'layers\.0\.kernel': expected float32, received int32"),
        (with_leaf("scale", 1.5), "leaf 'scale': expected float32, received float64"),
        (with_leaf("scale", jax.ShapeDtypeStruct((3,), jnp.float32)), "leaf 'scale': expected an array, received Sh"),
        (with_leaf("scale", jnp.zeros((3, 0))), r"'scale'.*expected dimensions >= 1, received \(3, 0\)"),
        ({"a": {"b": jnp.ones(1)}, "a.b": jnp.ones(1)}, r"leaves \['a'\]\['b'\] and \['a\.b'\]: .*received 'a\.b'"),
        ({}, r"init\(\): a pytree without leaves"),
    ],
)  # fmt: skip
def test_init_rejects_invalid_parameters(opt: Optimizer, params: Any, pattern: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=pattern):
        opt.init(params)
    assert opt.init(params_of()) == State(0)


@pytest.mark.parametrize("key", ["", "x" * 201, "a\nb", "a\x1b[31m", "~x", ".x", "a\\b"], ids=ascii)
def test_invalid_leaf_and_model_names_are_rejected(client: paramserver.Client, opt: Optimizer, key: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=r"tensor .*: expected .*, received") as caught:
        opt.init({key: jnp.ones(1)} if key else {"": {"": jnp.ones(1)}})
    assert str(caught.value).isprintable()
    with pytest.raises(errors.InvalidArgument, match="name"):
        optimizer(client, key, paramserver.sgd(RATE)).init(params_of())


def test_state_of_the_wrong_step_or_type_is_rejected(opt: Optimizer) -> None:
    """At step 1, a state for step 0, 7 or -1 raises, and so does an object that is not a valid `State`."""
    first = opt.init(params_of())
    opt.step(params_of(1), first)
    with pytest.raises(errors.FailedPrecondition, match=r"step 0 cannot be pushed; the next step is 1"):
        opt.step(params_of(1), first)
    with pytest.raises(errors.FailedPrecondition, match=r"step 7 cannot be pushed; the next step is 1"):
        opt.update(params_of(1), State(7), params_of())
    with pytest.raises(errors.InvalidArgument, match="step -1"):
        opt.step(params_of(1), State(-1))
    for state in (None, params_of(), optax.EmptyState(), State("3")):  # type: ignore[arg-type]
        with pytest.raises(errors.InvalidArgument, match=r"state: \w+; expected a state returned by init\(\)"):
            opt.step(params_of(1), state)


def test_update_rejects_missing_or_misshapen_params(opt: Optimizer) -> None:
    """`update()` is called without params, then with a leaf of the wrong shape. Both calls raise, and the model
    stays at step 0.
    """
    state = opt.init(params_of())
    with pytest.raises(errors.InvalidArgument, match=r"update\(\) without params; expected the weights"):
        opt.update(params_of(1), state)
    with pytest.raises(
        errors.InvalidArgument, match=r"params: leaf 'scale': expected shape \(\), received shape \(2,\)"
    ):
        opt.update(params_of(1), state, with_leaf("scale", jnp.ones(2)))
    assert opt.model.step == 0


def test_taken_or_out_of_range_rank_is_rejected(cluster: FakeCluster, client: paramserver.Client) -> None:
    optimizer(client, "demo", paramserver.sgd(RATE), ranks=2).init(params_of())
    with client_of(cluster) as second:
        with pytest.raises(errors.RankTaken, match=r"rank 0 is taken by session 1, lease ends in"):
            optimizer(second, "demo", paramserver.sgd(RATE), ranks=2).init(params_of())
        with pytest.raises(errors.InvalidArgument, match=r"rank 2.*expected 0 to 1"):
            optimizer(second, "demo", paramserver.sgd(RATE), ranks=2, rank=2).init(params_of())


def test_rank_and_world_size_default_to_the_environment(
    client: paramserver.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PARAMSERVER_RANK and WORLD_SIZE select rank 1 of 2. A non-numeric rank raises."""
    monkeypatch.setenv("PARAMSERVER_RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    optimizer(client, "demo", paramserver.sgd(RATE), rank=0).init(params_of())
    second = optimizer(client, "demo", paramserver.sgd(RATE))
    second.init(params_of(5))
    assert (second.model.rank, second.model.spec.ranks) == (1, 2)
    assert equal(second.pull(), 1), "the initial values must come from rank 0"
    monkeypatch.setenv("PARAMSERVER_RANK", "first")
    with pytest.raises(errors.InvalidArgument, match="PARAMSERVER_RANK='first' in the environment; expected a whole"):
        optimizer(client, "demo", paramserver.sgd(RATE))


def test_invalid_timeouts_are_rejected(opt: Optimizer) -> None:
    state = opt.init(params_of())
    for call in (lambda given: opt.step(params_of(1), state, timeout=given), lambda given: opt.pull(timeout=given)):
        for timeout in (10 * 365 * 86_400, -1, float("nan")):
            with pytest.raises(errors.InvalidArgument, match=r"timeout of .*at most 86400 seconds"):
                call(timeout)


def test_calls_before_init_raise(opt: Optimizer) -> None:
    calls = (opt.pull, lambda: opt.step(params_of(), State(0)), lambda: opt.accumulate(params_of()), lambda: opt.model)
    for call in calls:
        with pytest.raises(errors.FailedPrecondition, match=r"'demo' is not open yet; call init\(params\) first"):
            call()


def test_unknown_option_is_rejected(client: paramserver.Client) -> None:
    with pytest.raises(
        errors.InvalidArgument, match=r"options 'lr'; the valid options are block_bytes, change, clip_norm, codec"
    ):
        optimizer(client, "demo", paramserver.sgd(RATE), lr=0.1)


def test_rebuilt_names_a_missing_or_misshapen_leaf() -> None:
    pattern = r"leaf 'scale': expected shape \(\), received nothing.*|leaf 'layers.0.kernel': .*received shape \(1,\)"
    given = {name: value for name, value in named(params_of()).items() if name != "scale"}
    with pytest.raises(errors.InvalidArgument, match=pattern):
        rebuilt({**given, "layers.0.kernel": np.ones(1)}, like=params_of())
