"""Invalid arguments to the Python API, in addition to the cases in test_worker_arrays.py.

Each error uses the caller's name for the argument and states the expected and the received value.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.numerics.optimizers import sgd
from paramserver.server.catalogue.models.mismatch import mismatch
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.model import Model
from tests.unit.worker.client_time import skip_client_waits
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import client_of, gradients, initial, model_of


@pytest.fixture
def client() -> Iterator[Client]:
    with client_of(FakeCluster()) as connected:
        yield connected


@pytest.fixture
def model(client: Client) -> Model:
    return model_of(client)


# --- Gradient values


@pytest.mark.parametrize("partial", [False, True])
def test_float32_overflow_raises_without_warning(model: Model, partial: bool) -> None:
    """A gradient contains 1e300. The client raises NonFinite with the tensor and element, and emits no warning."""
    large = np.ones(3000)
    large[5] = 1e300
    gradient = {"b": large} if partial else {**gradients(0), "b": large}
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        with pytest.raises(errors.NonFinite, match="step 0: inf in tensor 'b' at element 5; nothing was sent"):
            model.push_pull(gradient, partial=partial)
        step = model.begin()
        with pytest.raises(errors.NonFinite, match="inf in tensor 'b' at element 5"):
            step.put("b", large)


@pytest.mark.parametrize("partial", [False, True])
def test_norm_error_names_tensor_with_largest_norm(client: Client, partial: bool) -> None:
    """A gradient exceeds `reject_norm`. The error names the tensor that contributes most to the norm."""
    model = model_of(client, reject_norm=10.0)
    given: dict[str, Any] = {"b": np.full(3000, 1e3), "c": np.full(1, 3e30)}
    if not partial:
        given["a"] = np.full((40, 50), 1e9)
    pattern = "step 0: expected a norm of at most 10, received 3e.*30, most of it in tensor 'c'; nothing was sent"
    with pytest.raises(errors.NormTooLarge, match=pattern):
        model.push_pull(given, partial=partial)


# --- Initial values and existing models


@pytest.mark.parametrize(
    ("change", "pattern"),
    [
        ({"b": np.zeros(5)}, r"initial: tensor 'b': expected shape \(3000,\), received shape \(5,\)"),
        ({"b": np.zeros(3000, int)}, "initial: tensor 'b': expected floats, received int64"),
        ({"b": None}, "initial: tensor 'b': expected an array of floats, received NoneType"),
        ({"d": np.zeros(5)}, "initial: tensor 'd': expected a tensor of the model, received an unknown one"),
        ("ndarray", "initial: ndarray; expected a mapping of tensor names to arrays"),
        ("nothing", "initial: NoneType; expected a mapping of tensor names to arrays"),
    ],
)
def test_invalid_initial_values_are_rejected(client: Client, change: Any, pattern: str) -> None:
    """Initial values with a wrong shape, type or name raise InvalidArgument. A valid retry creates the model."""
    values: Any = {"ndarray": np.zeros(3), "nothing": lambda: None}.get(change) if isinstance(change, str) else None
    with pytest.raises(errors.InvalidArgument, match=pattern):
        model_of(client, initial={**initial(), **change} if values is None else values)
    assert model_of(client).step == 0


def spec(tensors: dict[str, tuple[int, ...]]) -> ModelSpec:
    return ModelSpec("m", tuple(TensorSpec(name, shape) for name, shape in tensors.items()), sgd(0.1), 1)


@pytest.mark.parametrize(
    ("asked", "message"),
    [
        (
            {"w": (3,), "b": (2,)},
            "it has tensors[1] 'b' of shape (1,), but the request has tensors[1] 'b' of shape (2,)",
        ),
        (
            {"b": (1,), "w": (3,)},
            "it has tensors[0] 'w' of shape (3,), but the request has tensors[0] 'b' of shape (1,)",
        ),
        ({"w": (3,)}, "it has 2 tensors, with 'b' of shape (1,), but the request has 1 tensor"),
        (
            {"w": (3,), "b": (1,), "c": (7, 2)},
            "it has 2 tensors, but the request has 3 tensors, with 'c' of shape (7, 2)",
        ),
    ],
)
def test_spec_mismatch_names_differing_tensor(asked: dict[str, tuple[int, ...]], message: str) -> None:
    rejection = mismatch(spec({"w": (3,), "b": (1,)}), spec(asked))
    assert message in rejection.message


# --- Errors identify a tensor by name, not by index


@pytest.mark.parametrize(
    ("tensors", "pattern"),
    [
        ({"w": (2,), "b": (0,)}, r"tensor 'b': shape: expected dimensions >= 1, received \(0,\)"),
        ({"w": (2,), "b": (1,) * 33}, "tensor 'b': shape: expected at most 32 dimensions, received 33 dimensions"),
        ({"w": (2,), "x/y": (1,)}, "tensor 'x/y': name: expected no path"),
        ({"w": (2,), "x\x1b[2J": (1,)}, r"tensor 'x\\x1b\[2J': name: expected printable"),
        ([TensorSpec("w", (2,)), TensorSpec("w", (3,))], "tensor 'w': name: expected a name of its own"),
    ],
)
def test_invalid_tensor_in_spec_is_reported_by_name(tensors: Any, pattern: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=pattern) as caught:
        paramserver.Spec(tensors, paramserver.sgd(0.1))
    assert str(caught.value).isprintable()


# --- Steps


@pytest.mark.parametrize(
    ("call", "pattern"),
    [
        (lambda model: model.set_learning_rate(0.1, from_step="3"), "from_step '3'; expected a whole number from 0"),
        (lambda model: model.set_learning_rate(0.1, from_step=-1), "from_step -1; expected 0 to"),
        (lambda model: model.set_learning_rate("0.1"), "value '0.1'; expected a number, the learning rate"),
        (lambda model: model.set_learning_rate(None), "value None; expected a number"),
        (lambda model: model.set_learning_rate(float("nan")), "value: expected a finite float32 >= 0, received nan"),
        (lambda model: model.save("x.npz", step="last"), "step 'last'; expected a whole number from 0"),
        (lambda model: model.save("x.npz", step=-1), "step -1; expected 0 to"),
    ],
)
def test_invalid_step_or_learning_rate_is_rejected(model: Model, call: Callable[[Model], Any], pattern: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=pattern):
        call(model)


def test_step_timeout_points_to_absent_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The servers are up, but only one of two ranks pushes. The timeout error suggests that a rank is missing."""
    skip_client_waits(monkeypatch)
    with client_of(FakeCluster()) as client:
        model = model_of(client, ranks=2)
        with pytest.raises(
            errors.DeadlineExceeded, match=r"block.*; other ranks may not have pushed it \(absent_ranks\(\)"
        ):
            model.push_pull(gradients(0), timeout=0.2).result()
