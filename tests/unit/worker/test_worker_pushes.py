"""Tests `push`, gradient accumulation, norm limits, output arrays and callbacks."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from paramserver import errors
from paramserver.worker.push.pusher import GroupPusher
from paramserver.worker.types.tensors import Pushed
from tests.unit.worker.fake import LEARNING_RATE, FakeCluster
from tests.unit.worker.helpers import BLOCKS, SHAPES, applied_once, client_of, gradients, initial, model_of, until


def test_push_does_not_request_weights() -> None:
    """Two steps use `push()`. Each is applied once and returns its new version, and no stream requests weights."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        for step in range(2):
            pushed = model.push(gradients(step), step=step).result()
            assert pushed == Pushed(step=step, version=step + 1, duplicates=0, duplicate=False)
        assert all(not hello.want_weights for hello in cluster.hellos)
        assert model.pull().version == model.step == 2
    assert applied_once(cluster, 2)


def test_push_of_a_completed_step_is_a_duplicate() -> None:
    """Step 0 is pushed again at version 2. The result is marked as a duplicate, and nothing is sent."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        model.push(gradients(0)).result()
        model.push(gradients(1)).result()
        frames_before = len(cluster.frames)
        assert model.push(gradients(0), step=0).result() == Pushed(step=0, version=2, duplicates=BLOCKS, duplicate=True)
        assert len(cluster.frames) == frames_before


def test_push_counts_blocks_that_were_already_applied() -> None:
    """Two blocks already have the step, as after a worker restart. The result reports two duplicates."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        with cluster.lock:
            for block in (0, 1):
                cluster.models[1].versions[block] = 1
        assert model.push(gradients(0)).result() == Pushed(step=0, version=1, duplicates=2, duplicate=False)


@pytest.mark.usefixtures("client_time")
def test_wait_resumes_a_push_that_timed_out() -> None:
    """After the timeout, another push is rejected. `wait` completes the step once and returns the new weights."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.hold = True
        with pytest.raises(errors.DeadlineExceeded):
            model.push(gradients(0), timeout=0.1).result()
        with pytest.raises(errors.FailedPrecondition, match="in flight"):
            model.push(gradients(0))
        with cluster.lock:
            cluster.hold = False
            cluster.set_view(cluster.models[1])
        after = model.wait()
        assert after.version == 1
        assert np.array_equal(after["b"], initial()["b"] - LEARNING_RATE * gradients(0)["b"])
    assert applied_once(cluster, 1)


# --- accumulation


def test_gradients_accumulate_in_float32_in_call_order() -> None:
    """The payload is bit-identical to the weighted left-to-right sum. A push resets the sum, and inputs are not
    modified.
    """
    rng = np.random.default_rng(5)
    micro_batches = [{name: rng.standard_normal(shape, np.float32) for name, shape in SHAPES.items()} for _ in range(3)]
    third = np.float32(1 / 3)
    expected = {
        name: (micro_batches[0][name] * third + micro_batches[1][name] * third) + micro_batches[2][name] * third
        for name in SHAPES
    }
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        assert [model.accumulate(batch, weight=1 / 3) for batch in micro_batches] == [1, 2, 3]
        cluster.payloads.clear()
        model.push_pull().result()
        sent = np.concatenate([np.frombuffer(payload, np.float32) for _, _, payload in sorted(cluster.payloads)])
        assert sent.tobytes() == np.concatenate([expected[name].ravel() for name in SHAPES]).tobytes()
        buffer = model.buffer()
        buffer.flat[:] = 3
        model.accumulate(buffer)
        assert model.accumulate(buffer) == 2, "a push must reset the sum"
        assert (buffer.flat == 3).all(), "the caller's buffer must not change"
        before = model.pull()
        assert np.array_equal(model.push_pull().result()["b"], before["b"] - LEARNING_RATE * 6)


def test_invalid_accumulation_calls_are_rejected() -> None:
    """It is an error to push an empty sum, use a NaN weight, pass a gradient while a sum is pending, or accumulate
    during a step.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        with pytest.raises(errors.InvalidArgument, match="nothing was accumulated"):
            model.push_pull()
        with pytest.raises(errors.InvalidArgument, match="weight nan"):
            model.accumulate(gradients(0), weight=float("nan"))
        model.accumulate(gradients(0))
        with pytest.raises(errors.InvalidArgument, match="while 1 are accumulated"):
            model.push_pull(gradients(0))
        model.discard()
        cluster.hold = True
        model.push_pull(gradients(0), timeout=5)
        with pytest.raises(errors.FailedPrecondition, match="in flight"):
            model.accumulate(gradients(0))
        model.close(release=False)


def test_overflow_during_accumulation_names_the_tensor() -> None:
    """Two finite gradients add up to infinity. The push raises with the tensor and element, and the next
    accumulation starts a new sum.
    """
    with client_of(FakeCluster()) as client:
        model = model_of(client)
        huge = {name: np.full(shape, 3e38, np.float32) for name, shape in SHAPES.items()}
        model.accumulate(huge)
        model.accumulate(huge)
        with pytest.raises(errors.NonFinite, match="inf in tensor 'a' at element 0"):
            model.push_pull()
        assert model.accumulate(gradients(0)) == 1, "a rejected push must reset the sum"


# --- norms


def test_gradient_with_a_large_norm_is_clipped_or_rejected() -> None:
    """A norm above `clip_norm` is scaled down, and one above `reject_norm` raises before any frame is
    sent (S10 whole-gradient-decisions). Invalid limits are rejected.
    """
    elements = 5001
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client, clip_norm=1.0, reject_norm=1e6)
        cluster.payloads.clear()
        gradient = gradients(0)
        model.push_pull(gradient).result()
        (block,) = (payload for number, _, payload in cluster.payloads if number == 0)
        factor = np.float32(1 / np.sqrt(elements))
        assert np.frombuffer(block, np.float32).tobytes() == np.full(1024, factor, np.float32).tobytes()
        assert (gradient["b"] == 1).all()
        frames_before = len(cluster.frames)
        with pytest.raises(errors.NormTooLarge, match=r"step 1: expected a norm of at most 1e\+06") as caught:
            model.push_pull({name: np.full(shape, 1e6, np.float32) for name, shape in SHAPES.items()})
        assert caught.value.norm == pytest.approx(1e6 * np.sqrt(elements))
        assert len(cluster.frames) == frames_before
        assert (model.counts.clipped, model.counts.rejected, model.counts.skipped) == (1, 1, 0)
        model.push_pull({name: np.full(shape, 1e-3, np.float32) for name, shape in SHAPES.items()}).result()
        assert model.counts.clipped == 1
        for bad in (0, -1, float("nan"), float("inf"), "1", True):
            with pytest.raises(errors.InvalidArgument, match="clip_norm"):
                model_of(client, clip_norm=bad)


# --- output arrays


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_pull_and_push_pull_fill_strided_out_arrays(dtype: Any) -> None:
    """Non-contiguous float32 and float64 arrays receive the returned weights. A partial pull fills its own subset."""
    with client_of(FakeCluster()) as client:
        model = model_of(client)
        # One array is transposed, and another has a stride of two elements.
        out = {"a": np.zeros((50, 40), dtype).T, "b": np.zeros(6000, dtype)[::2], "c": np.zeros(1, dtype)}
        pulled = model.pull(out=out)
        assert all(np.array_equal(out[name], pulled[name]) for name in SHAPES)
        after = model.push_pull(gradients(0), out=out).result()
        assert all(np.array_equal(out[name], after[name]) for name in SHAPES)
        subset = {"c": np.zeros(1, dtype)}
        assert model.pull(["c"], out=subset)["c"] == subset["c"]


def read_only(array: np.ndarray) -> np.ndarray:
    array.flags.writeable = False
    return array


@pytest.mark.parametrize(
    ("change", "pattern"),
    [
        (lambda out: out.pop("b"), r"tensor 'b': expected shape \(3000,\), received nothing"),
        (lambda out: out.update(d=np.zeros(1)), "tensor 'd': .* an unknown one"),
        (lambda out: out.update(b=np.zeros(2)), r"tensor 'b': expected shape \(3000,\), received shape \(2,\)"),
        (lambda out: out.update(b=np.zeros(3000, np.int32)), "tensor 'b': expected .* or float64, received int32"),
        (lambda out: out.update(b=read_only(np.zeros(3000))), "tensor 'b': .*read-only"),
        (lambda out: out.update(b=[0.0] * 3000), "tensor 'b': expected a NumPy or CuPy array, received list"),
    ],
)
def test_invalid_out_arrays_are_rejected(change: Callable[[dict[str, Any]], Any], pattern: str) -> None:
    """`pull` and `push_pull` both name the unusable tensor, and no pull request is sent."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        out: dict[str, Any] = {name: np.zeros(shape) for name, shape in SHAPES.items()}
        change(out)
        cluster.pulls.clear()
        with pytest.raises(errors.InvalidArgument, match=pattern):
            model.pull(out=out)
        with pytest.raises(errors.InvalidArgument, match=pattern):
            model.push_pull(gradients(0), out=out)
        assert cluster.pulls == []


# --- callbacks


def test_callback_may_push_but_not_block() -> None:
    """Inside a callback, a blocking pull raises but a new push works. A callback added to a finished future runs
    immediately.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        outcomes: list[Any] = []

        def on_done(future: Any) -> None:
            outcomes.append(future.result().version)
            try:
                model.pull()
            except errors.FailedPrecondition as error:
                outcomes.append(error)
            outcomes.append(model.push_pull(gradients(1)))

        with cluster.lock:  # Hold the responses until the callback is registered.
            first = model.push_pull(gradients(0))
            first.add_done_callback(on_done)
        until(lambda: len(outcomes) == 3)
        assert outcomes[0] == 1
        assert "in a callback" in str(outcomes[1])
        assert outcomes[2].result().version == 2
        immediate_calls: list[bool] = []
        first.add_done_callback(lambda future: immediate_calls.append(future.done()))
        assert immediate_calls == [True]


def test_pull_later_returns_a_future_and_validates_immediately() -> None:
    """The future resolves to the weights, or to None if nothing is newer. An invalid version raises from the call
    itself.
    """
    with client_of(FakeCluster()) as client:
        model = model_of(client)
        assert model.pull_later(["c"]).result().version == 0
        nothing = model.pull_later(if_newer_than=0)
        assert nothing.result() is None
        with pytest.raises(errors.InvalidArgument):
            model.pull_later(version=-1)


def test_closing_while_a_stream_opens_leaves_no_coroutine_unawaited(monkeypatch: pytest.MonkeyPatch) -> None:
    """A closing client cancels all its tasks, including those that have not started."""
    pusher, stream, coroutines = Mock(), Mock(), [asyncio.Event().wait() for _ in range(2)]
    monkeypatch.setattr("paramserver.worker.push.pusher.PushStream", lambda *_: stream)
    for method in (stream.run, pusher._routes.wait_until_moved):
        method.side_effect = lambda *_: next(unused)
    unused = iter(coroutines)

    async def open_and_close() -> None:
        asyncio.get_running_loop().call_soon(lambda: [task.cancel() for task in asyncio.all_tasks()])
        await GroupPusher._stream(pusher, Mock(), Mock())

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(open_and_close())
    assert set(map(inspect.getcoroutinestate, coroutines)) == {inspect.CORO_CLOSED}
