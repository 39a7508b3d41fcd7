"""Tests arrays from other libraries and invalid arguments to the client API.

An error must name the argument, the expected value and the received value.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.common.errors import Reason, Refusal
from paramserver.numerics.codecs import Codec, Encoded, encode, floats
from paramserver.worker.api.model.model import Model
from paramserver.worker.device import dlpack
from tests.unit.worker.fake import LEARNING_RATE, FakeCluster
from tests.unit.worker.helpers import SHAPES, client_of, gradients, initial, model_of


class Exported:
    """A mock array from another library, accessible only through DLPack."""

    def __init__(self, array: np.ndarray, device: tuple[int, int] = (1, 0)) -> None:
        self._array, self._device = array, device

    def __dlpack__(self, **options: Any) -> Any:
        return self._array.__dlpack__()

    def __dlpack_device__(self) -> tuple[int, int]:
        return self._device


class Bfloat(Exported):
    """A mock bfloat16 array. `_array` holds its bit patterns as uint16."""

    def __dlpack__(self, **options: Any) -> Any:
        capsule = self._array.__dlpack__(**options)
        description = dlpack._tensor(capsule)
        assert description is not None
        description.code = dlpack._BFLOAT
        return capsule


class Negated(Exported):
    """A mock PyTorch tensor with the negative bit set. DLPack would silently export it with the wrong signs."""

    def is_neg(self) -> bool:
        return True


class Unready(Exported):
    def __dlpack__(self, **options: Any) -> Any:
        raise BufferError("Can't export tensors that require gradient")


def assert_rejected(change: dict[str, Any], pattern: str, kind: type[Exception] = errors.InvalidArgument) -> None:
    """Assert that every way to push rejects the changed gradients and sends nothing, and that a valid step works."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.frames.clear()

        def accumulated(given: dict[str, Any]) -> None:
            model.accumulate(given)
            model.push_pull()

        for call in (model.push_pull, model.push, accumulated):
            with pytest.raises(kind, match=pattern):
                call({**gradients(0), **change})
        assert cluster.frames == []
        assert model.push_pull(gradients(0)).result().version == 1


# --- arrays of other libraries


@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64])
def test_dlpack_arrays_and_lists_are_accepted_as_gradients(dtype: Any) -> None:
    """One push combines a strided DLPack array, a contiguous DLPack array and a Python list. Every tensor gets the
    expected SGD update.
    """
    with client_of(FakeCluster()) as client:
        model = model_of(client)
        strided = Exported(np.full((80, 50), 2, dtype)[::2])
        gradient = {"a": strided, "b": Exported(np.full(3000, 2, dtype)), "c": [2.0]}
        after = model.push_pull(gradient).result()
        for name in SHAPES:
            assert np.array_equal(after[name], initial()[name] - LEARNING_RATE * 2), name


def bits_of(values: np.ndarray) -> np.ndarray:
    return np.frombuffer(encode(Codec.BF16, values), np.uint16).copy()


def test_bfloat16_is_read_exactly_and_written_rounded() -> None:
    """A strided bfloat16 array works as initial weights, gradient and output, although NumPy's DLPack rejects that
    dtype.
    """
    values = np.random.default_rng(1).standard_normal(3000).astype(np.float32)
    exact = floats(Encoded(Codec.BF16, bits_of(values)))
    assert not np.array_equal(exact, values)
    with client_of(FakeCluster()) as client:
        strided = Bfloat(np.repeat(bits_of(values), 2)[::2])
        shapes = {"b": (3000,)}
        model = client.model(
            "bf16", shapes, optimizer=paramserver.sgd(float(LEARNING_RATE)), rank=0, initial={"b": strided}
        )
        assert model.pull()["b"].tobytes() == exact.tobytes()
        into, halves = np.zeros(6000, np.uint16), np.zeros(3000, np.float16)
        after = model.push_pull({"b": strided}, out={"b": Bfloat(into[::2])}).result()
        expected = exact - LEARNING_RATE * exact
        assert after["b"].tobytes() == expected.tobytes()
        assert np.array_equal(into[::2], bits_of(expected))
        assert not into[1::2].any()
        model.pull(out={"b": halves})
        assert np.array_equal(halves, expected.astype(np.float16))


def test_gpu_array_without_cupy_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cupy", None)  # as if it was not installed
    pattern = r"tensor 'b': expected an array in host memory, received .*Exported on CUDA:1.*CuPy.*tensor\.cpu\(\)"
    assert_rejected({"b": Exported(np.zeros(3000, np.float32), (2, 1))}, pattern)


@pytest.mark.parametrize(
    ("value", "pattern"),
    [
        (Exported(np.zeros(3000, np.float32), (8, 0)), "'b': expected .*host memory or on CUDA, .* on Metal:0"),
        (Unready(np.zeros(3000, np.float32)), r"'b': .*Unready cannot be read: .*require gradient.*detach\(\)"),
        (Negated(np.zeros(3000, np.float32)), r"'b': .*Negated cannot be read: .*resolve_neg\(\)"),
        (np.zeros(5, np.float32), r"'b'.*shape \(3000,\).*shape \(5,\)"),
        (Exported(np.zeros(5, np.float32)), r"'b'.*shape \(3000,\).*shape \(5,\)"),
        (np.zeros(3000, np.int64), "'b'.*floats.*int64"),
        (np.zeros(3000, np.complex64), "'b'.*floats.*complex64"),
        (["x"] * 3000, "'b'.*floats"),
        (object(), "'b': expected an array of floats, received object"),
        (None, "'b': expected an array of floats, received NoneType"),
    ],
)
def test_invalid_gradient_error_names_the_tensor(value: Any, pattern: str) -> None:
    assert_rejected({"b": value}, pattern)


def test_gradients_must_be_a_mapping() -> None:
    with client_of(FakeCluster()) as client:
        with pytest.raises(errors.InvalidArgument, match="gradients: ndarray; expected a mapping"):
            model_of(client).push_pull(np.zeros(3))  # type: ignore[arg-type]


# --- bad input


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_non_finite_gradient_is_rejected_with_its_position(value: float) -> None:
    bad = np.ones(3000, np.float32)
    bad[17] = value
    assert_rejected({"b": bad}, f"step 0: {value} in tensor 'b' at element 17", errors.NonFinite)


def test_non_finite_steps_are_counted_as_skipped_or_rejected() -> None:
    """A NaN gradient increments `skipped` under the SKIP policy and `rejected` under the default policy."""
    with client_of(FakeCluster()) as client:
        model = model_of(client, non_finite=paramserver.NonFinite.SKIP)
        model.push_pull({**gradients(0), "c": np.full(1, np.nan)}).result()
        assert (model.counts.skipped, model.counts.rejected) == (1, 0)
        other = client.model("strict", SHAPES, optimizer=paramserver.sgd(0.5), rank=0, initial=initial)
        with pytest.raises(errors.NonFinite):
            other.push_pull({**gradients(0), "c": np.full(1, np.nan)})
        assert (other.counts.skipped, other.counts.rejected) == (0, 1)


def test_gradient_above_reject_norm_is_rejected() -> None:
    with client_of(FakeCluster()) as client:
        model = model_of(client, reject_norm=10.0)
        with pytest.raises(errors.NormTooLarge, match="at most 10, received 3e"):
            model.push_pull({**gradients(0), "c": np.full(1, 3e30, np.float32)})


def test_spec_mismatch_and_unknown_names_are_reported() -> None:
    """Recreating a model with another optimizer raises an error that holds both specs. Errors for unknown models and
    tensors name them.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        with pytest.raises(errors.SpecMismatch) as caught:
            model_of(client, optimizer=paramserver.adam(0.1))
        assert caught.value.found == model.spec
        assert str(caught.value.asked.optimizer).startswith("Adam(")
        assert caught.value.code == "ALREADY_EXISTS"
        with pytest.raises(errors.NotFound, match="'nothing'"):
            client.model("nothing")
        with pytest.raises(errors.InvalidArgument, match="tensor 'nothing': expected one of the model"):
            model.pull(["nothing"])


@pytest.mark.parametrize("name", ["", "x" * 201, "a\nb", "a\x1b[31m", "../x", "/x", "~x", ".x", " x", 5, None, b"x"])
def test_invalid_model_tensor_and_client_names_are_rejected(name: Any) -> None:
    """An invalid name raises InvalidArgument before any request is sent. The message contains no control characters."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        calls_before = len(cluster.calls)
        for call in (
            lambda: client.model(name),
            lambda: client.model(name, SHAPES, optimizer=paramserver.sgd(0.1)),
            lambda: client.model("m", {name: (3,)}, optimizer=paramserver.sgd(0.1)),
            lambda: paramserver.Spec([paramserver.TensorSpec(name, (3,))], paramserver.sgd(0.1)),
        ):
            with pytest.raises(errors.InvalidArgument, match=r"name|string") as caught:
                call()
            assert str(caught.value).isprintable(), "the message must be safe to print"
        assert len(cluster.calls) == calls_before
    if name is not None:
        with pytest.raises(errors.InvalidArgument, match=r"name|string"):
            client_of(cluster, name=name)


@pytest.mark.parametrize("shape", [(0,), (-1,), (2.5,), "ab", 3, None, (1,) * 33, (2**40,)])
def test_invalid_tensor_shape_is_rejected(shape: Any) -> None:
    with pytest.raises(errors.InvalidArgument, match="shape"):
        paramserver.Spec({"w": shape}, paramserver.sgd(0.1))


@pytest.mark.parametrize(
    ("call", "pattern"),
    [
        (lambda model: model.push_pull(gradients(0), step=1), "step 1 cannot be pushed.*the next step is 0"),
        (lambda model: model.push(gradients(0), step=2**40), "too far ahead.*the next step is 0"),
        (lambda model: model.push_pull(gradients(0), step=-1), "step -1.*expected 0 to"),
        (lambda model: model.push(gradients(0), step=1.5), "step 1.5.*whole number"),
        (lambda model: model.pull(version=-1), "version -1.*expected 0 to"),
        (lambda model: model.pull(min_version="3"), "min_version '3'.*whole number"),
        (lambda model: paramserver.bounded(-5), "age_ms -5.*from 1 to"),
    ],
)
def test_invalid_step_version_or_age_is_rejected(call: Callable[[Model], Any], pattern: str) -> None:
    with client_of(FakeCluster()) as client:
        with pytest.raises((errors.InvalidArgument, errors.FailedPrecondition), match=pattern):
            call(model_of(client))


def test_taken_or_invalid_rank_is_rejected() -> None:
    """The error for a taken rank names its holder and remaining lease. The error for an invalid rank gives the valid
    range.
    """
    cluster = FakeCluster()
    with client_of(cluster) as one, client_of(cluster) as other:
        model_of(one, ranks=2)
        with pytest.raises(errors.RankTaken, match=r"rank 0 is taken by session 1, lease ends in 7.0 s"):
            model_of(other, ranks=2)
        for rank in (2, -1, "0", True, 1.0):
            with pytest.raises(errors.InvalidArgument, match=r"rank .*expected 0 to 1"):
                model_of(other, ranks=2, rank=rank)
        with pytest.raises(errors.InvalidArgument, match=r"rank 7.*expected 0 to 1"):
            other.model("demo", rank=7)


@pytest.mark.usefixtures("client_time")
def test_timeouts_are_enforced_and_validated() -> None:
    """A pull of a future version raises DeadlineExceeded. Invalid timeouts are rejected, and the model remains
    usable.
    """
    with client_of(FakeCluster(), timeout=0.3) as client:
        model = model_of(client)
        with pytest.raises(errors.DeadlineExceeded, match=r"pull of 'demo' was not done within 0.1 s") as caught:
            model.pull(version=9, timeout=0.1)
        assert caught.value.retryable
        with pytest.raises(errors.DeadlineExceeded, match=r"0.3 s"):
            model.pull(version=9)  # Defaults to the client's timeout.
        for timeout in (10 * 365 * 86_400, 0, -1, float("nan"), float("inf"), "5"):
            for call in (
                lambda given: model.pull(timeout=given),
                lambda given: model.push_pull(gradients(0), timeout=given),
                lambda given: client.model("demo", timeout=given),
                lambda given: client_of(FakeCluster(), timeout=given),
            ):
                with pytest.raises(errors.InvalidArgument, match=r"timeout of .*at most 86400 seconds"):
                    call(timeout)
        assert model.push_pull(gradients(0)).result().version == 1


def test_server_rejection_keeps_its_message_and_hint() -> None:
    """The server rejects a NaN. The client raises NonFinite with the server's text instead of a gRPC error
    (S10 whole-gradient-decisions).
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client, non_finite=paramserver.NonFinite.ALLOW)
        cluster.refuse = [Refusal(Reason.NON_FINITE, "rank 0: nan in tensor 'b', step 0", hint="look at the loss")]
        cluster.set_view(cluster.models[1])
        with pytest.raises(errors.NonFinite, match="rank 0: nan in tensor 'b', step 0; look at the loss"):
            model.push_pull({**gradients(0), "b": np.full(3000, np.nan)}).result()
