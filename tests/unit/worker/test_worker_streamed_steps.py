"""Tests streamed steps, which submit a gradient tensor by tensor with `begin`, `put` and `finish`."""

from __future__ import annotations

import asyncio
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.worker.api import aio
from paramserver.worker.api.model.model import Model
from tests.unit.worker.fake import LEARNING_RATE, FakeCluster, FakeNetwork
from tests.unit.worker.helpers import BLOCKS, SHAPES, applied_once, client_of, gradients, initial, model_of, until


def open_model(cluster: FakeCluster, client: paramserver.Client, **options: Any) -> Model:
    """Open the model and clear the recorded frames of its initialization."""
    model = model_of(client, **options)
    with cluster.lock:
        cluster.frames.clear()
        cluster.payloads.clear()
    return model


def blocks_of(cluster: FakeCluster, step: int) -> list[int]:
    return [block for _, block, at in cluster.frames if at == step]


def streamed_step(model: Model, step: int, rank: int = 0) -> paramserver.Tensors:
    """Submit one step tensor by tensor, and return the new weights."""
    opened = model.begin(step=step)
    for name, gradient in gradients(step, rank).items():
        opened.put(name, gradient)
    return opened.finish().result()


def test_block_is_sent_as_soon_as_it_is_complete() -> None:
    """Tensor `a` completes only block 0, which is applied before the other tensors are put. Each block is sent once."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = open_model(cluster, client)
        opened = model.begin()
        assert opened.streamed
        opened.put("a", gradients(0)["a"])
        until(lambda: blocks_of(cluster, 0) == [0])
        assert opened.missing == ("b", "c")
        until(lambda: cluster.models[1].versions[0] == 1)  # Applied before the other gradients exist.
        opened.put("c", gradients(0)["c"])  # The last block still needs "b".
        opened.buffer["b"][:] = gradients(0)["b"]
        opened.put("b")
        after = opened.finish().result()
        assert after.version == model.step == 1
        for name, value in initial().items():
            assert np.array_equal(after[name], value - LEARNING_RATE * gradients(0)[name])
        assert sorted(blocks_of(cluster, 0)) == list(range(BLOCKS))
    assert applied_once(cluster, 1)


def test_blocks_are_sent_in_order_within_each_group() -> None:
    """Tensors are put in reverse order. Group 3 sends blocks 3 and 4 immediately, but group 2 holds block 2 until
    block 1 is ready (S5 one-block-order).
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = open_model(cluster, client)
        opened = model.begin()
        opened.put("c", gradients(0)["c"])
        opened.put("b", gradients(0)["b"])
        # Block 1 still needs "a", so block 2 waits.
        until(lambda: blocks_of(cluster, 0) == [3, 4])
        opened.put("a", gradients(0)["a"])
        opened.finish().result()
        sent = blocks_of(cluster, 0)
        assert sent.index(1) < sent.index(2)
    assert applied_once(cluster, 1)


def test_streamed_steps_are_bit_identical_to_push_pull() -> None:
    """Three bf16 steps produce the same payloads and weights with either API."""
    results = []
    for way in ("whole", "handed"):
        cluster = FakeCluster()
        with client_of(cluster) as client:
            model = open_model(cluster, client, codec="bf16")
            for step in range(3):
                if way == "whole":
                    after = model.push_pull(gradients(step)).result()
                else:
                    after = streamed_step(model, step)
            results.append((after.digest(), sorted(cluster.payloads)))
    assert results[0] == results[1]


@pytest.mark.parametrize("fault", ["leaders", "view"])
def test_broken_stream_resends_only_the_completed_blocks(fault: str) -> None:
    """The leaders or the view change after block 0 is sent. Only that block is resent, and the step is applied once."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = open_model(cluster, client)
        cluster.hold = True
        opened = model.begin()
        opened.put("a", gradients(0)["a"])
        until(lambda: blocks_of(cluster, 0) == [0])
        with cluster.lock:
            cluster.hold = False
            if fault == "view":
                cluster.set_view(cluster.models[1])
            else:
                for group in (1, 2, 3):
                    cluster.elect(group, group % 3 + 1)
        until(lambda: blocks_of(cluster, 0) == [0, 0])
        opened.put("b", gradients(0)["b"])
        opened.put("c", gradients(0)["c"])
        assert opened.finish().result().version == 1
    assert applied_once(cluster, 1)


@pytest.mark.usefixtures("client_time")
def test_wait_resumes_a_finish_that_timed_out() -> None:
    """After `finish` times out, `begin` is rejected. `wait` completes the step, and the next step works."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = open_model(cluster, client)
        cluster.hold = True
        opened = model.begin()
        for name, gradient in gradients(0).items():
            opened.put(name, gradient)
        with pytest.raises(errors.DeadlineExceeded):
            opened.finish(timeout=0.1).result()
        with pytest.raises(errors.FailedPrecondition, match="step 0 is still in flight"):
            model.begin()
        with cluster.lock:
            cluster.hold = False
            cluster.set_view(cluster.models[1])
        assert model.wait().version == 1
        assert streamed_step(model, 1).version == 2, "the resumed stream must accept the next step"
    assert applied_once(cluster, 2)


def test_begin_writes_new_weights_into_out() -> None:
    """`out` may be a pulled result or a dict of arrays. The step's own gradient buffer is rejected."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = open_model(cluster, client)
        out = model.pull()
        opened = model.begin(out=out)
        for name, gradient in gradients(0).items():
            opened.put(name, gradient)
        assert opened.finish().result() is out
        mine = {name: np.empty(shape, np.float32) for name, shape in SHAPES.items()}
        opened = model.begin(out=mine)
        for name, gradient in gradients(1).items():
            opened.put(name, gradient)
        after = opened.finish().result()
        assert all(np.array_equal(mine[name], after[name]) for name in SHAPES)
        with pytest.raises(errors.InvalidArgument, match="own buffer"):
            model.begin(out=opened.buffer)


# --- missing and frozen tensors


def test_missing_tensors_are_an_error_unless_finish_is_partial() -> None:
    """`finish` names the missing tensors. With `partial=True`, their gradients count as zeros."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = open_model(cluster, client)
        opened = model.begin()
        with pytest.raises(errors.InvalidArgument, match="no tensor was put"):
            opened.finish(partial=True)
        opened.put("a", gradients(0)["a"])
        with pytest.raises(
            errors.InvalidArgument, match="tensor 'b': expected a gradient, received nothing; tensor 'c'"
        ):
            opened.finish()
        after = opened.finish(partial=True).result()
        assert np.array_equal(after["b"], initial()["b"])
        assert np.array_equal(after["a"], initial()["a"] - LEARNING_RATE * gradients(0)["a"])
        kinds = {block: size for block, _, data in cluster.payloads if (size := len(data)) == 0}
        assert set(kinds) >= {2, 3, 4}, "blocks without a gradient must be sent empty"


def test_frozen_tensors_are_not_waited_for() -> None:
    """Tensor `b` is frozen. Its blocks are sent without a `put`, and its weights do not change."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = open_model(cluster, client, frozen=["b"])
        opened = model.begin()
        assert opened.missing == ("a", "c")
        with pytest.raises(errors.InvalidArgument, match="tensor 'b': expected no gradient, because it is frozen"):
            opened.put("b", gradients(0)["b"])
        opened.put("a", gradients(0)["a"])
        until(lambda: {0, 1, 2, 3} <= set(blocks_of(cluster, 0)))  # Blocks 2 and 3 contain only "b".
        opened.put("c", gradients(0)["c"])
        after = opened.finish().result()
        assert np.array_equal(after["b"], initial()["b"])
        assert {block for block, _, data in cluster.payloads if not data} >= {2, 3}


# --- gradient checks


@pytest.mark.parametrize(
    "options", [{"clip_norm": 1.0}, {"reject_norm": 1e9}, {"non_finite": paramserver.NonFinite.SKIP}]
)
def test_norm_checks_and_skip_policy_disable_streaming(options: dict) -> None:
    """These options need the complete gradient, so nothing is sent before `finish`. The result matches `push_pull`
    (S10 whole-gradient-decisions).
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = open_model(cluster, client, **options)
        opened = model.begin()
        assert not opened.streamed
        for name, gradient in gradients(0).items():
            opened.put(name, gradient)
        assert not blocks_of(cluster, 0)
        streamed_digest = opened.finish().result().digest()
    with client_of(FakeCluster()) as client:
        whole = model_of(client, **options).push_pull(gradients(0)).result().digest()
    assert streamed_digest == whole


def test_rejected_norm_abandons_the_step_without_sending() -> None:
    """`finish` raises NormTooLarge. The same step can then be pushed with a smaller gradient."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = open_model(cluster, client, reject_norm=1.0)
        opened = model.begin()
        for name, gradient in gradients(0).items():
            opened.put(name, gradient)
        with pytest.raises(errors.NormTooLarge, match="at most 1"):
            opened.finish()
        assert not blocks_of(cluster, 0)
        assert model.counts.rejected == 1
        small = {name: gradient * 1e-6 for name, gradient in gradients(0).items()}
        assert model.push_pull(small).result().version == 1


def test_nan_in_the_last_tensor_skips_every_block() -> None:
    """Under `NonFinite.SKIP`, only the last tensor of a streamed step contains NaN. The version advances, and every
    tensor keeps its initial values.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = open_model(cluster, client, non_finite=paramserver.NonFinite.SKIP)
        opened = model.begin()
        for name, gradient in gradients(0).items():
            opened.put(name, gradient if name != "c" else np.full((1,), np.nan, np.float32))
        after = opened.finish().result()
        assert after.version == 1
        assert all(np.array_equal(after[name], value) for name, value in initial().items())


def test_non_finite_tensor_is_rejected_and_can_be_put_again() -> None:
    """`put` rejects an infinite value after an earlier tensor was accepted. The step finishes with a
    corrected tensor.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = open_model(cluster, client)
        opened = model.begin()
        opened.put("a", gradients(0)["a"])
        bad = gradients(0)["b"]
        bad[7] = np.inf
        with pytest.raises(
            errors.NonFinite, match=r"inf in tensor 'b' at element 7; this tensor was not put"
        ) as caught:
            opened.put("b", bad)
        assert (caught.value.tensor, caught.value.step) == ("b", 0)
        assert opened.missing == ("b", "c")
        opened.put("b", gradients(0)["b"])
        opened.put("c", gradients(0)["c"])
        assert opened.finish().result().version == 1
        assert model.counts.rejected == 1


# --- errors


def test_invalid_tensors_and_out_of_order_calls_are_rejected() -> None:
    """Wrong names, shapes and dtypes raise errors. So do a repeated `put`, a push during an open step, and calls
    after `finish` or `close`.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = open_model(cluster, client)
        opened = model.begin()
        for name, gradient, pattern in (
            ("d", np.zeros(1, np.float32), "tensor 'd': expected one of the model"),
            ("a", np.zeros(3, np.float32), r"tensor 'a': expected shape \(40, 50\), received shape \(3,\)"),
            ("a", np.zeros((40, 50), np.int64), "tensor 'a': expected floats, received int64"),
            ("a", np.zeros((40, 50), np.complex64), "tensor 'a': expected floats, received complex64"),
        ):
            with pytest.raises(errors.InvalidArgument, match=pattern):
                opened.put(name, gradient)
        opened.put("a", np.zeros((40, 50), np.float64))
        with pytest.raises(errors.FailedPrecondition, match="tensor 'a' was already put in step 0"):
            opened.put("a", np.zeros((40, 50), np.float32))
        for call in (
            lambda: model.begin(),
            lambda: model.push_pull(gradients(0)),
            lambda: model.push(gradients(0)),
            lambda: model.wait(),
        ):
            with pytest.raises(errors.FailedPrecondition, match=r"finish\(\) it first"):
                call()
        with pytest.raises(errors.FailedPrecondition):
            model.accumulate(gradients(0))
        opened.put("b", np.zeros(3000, np.float32))
        opened.put("c", np.zeros(1, np.float32))
        opened.finish().result()
        with pytest.raises(errors.FailedPrecondition, match="step 0 is already finished"):
            opened.finish()
        with pytest.raises(errors.FailedPrecondition, match="step 0 is finished"):
            opened.put("a", np.zeros((40, 50), np.float32))
        with pytest.raises(errors.FailedPrecondition, match="step 0 cannot be begun; the next step is 1"):
            model.begin(step=0)
        model.accumulate(gradients(1))
        with pytest.raises(errors.InvalidArgument, match="1 gradients are accumulated"):
            model.begin()
        model.close()
        with pytest.raises(errors.Closed):
            opened.put("a", np.zeros((40, 50), np.float32))


def test_rank_takeover_fails_the_open_step() -> None:
    """A second handle claims the rank midway through a step. The first raises RankTaken, and the second completes
    the step exactly once.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = open_model(cluster, client)
        opened = model.begin()
        opened.put("a", gradients(0)["a"])
        until(lambda: blocks_of(cluster, 0) == [0])
        other = open_model(cluster, client)
        opened.put("b", gradients(0)["b"])
        opened.put("c", gradients(0)["c"])
        with pytest.raises(errors.RankTaken, match=r"rank 0 was taken over by session 1; .*opened the model twice"):
            opened.finish().result()
        with pytest.raises(errors.RankTaken):
            model.begin()
        after = other.push_pull(gradients(0)).result()
        for name, value in initial().items():
            assert np.array_equal(after[name], value - LEARNING_RATE * gradients(0)[name])
    assert applied_once(cluster, 1)


@pytest.mark.parametrize("options", [{}, {"clip_norm": 1e9}])
def test_rejected_finish_leaves_the_step_open(options: dict) -> None:
    """`finish` gets an invalid timeout. The caller can still put the remaining tensors and finish."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = open_model(cluster, client, **options)
        opened = model.begin()
        opened.put("a", gradients(0)["a"])
        with pytest.raises(errors.InvalidArgument, match="timeout"):
            opened.finish(partial=True, timeout=-1)
        opened.put("b", gradients(0)["b"])
        opened.put("c", gradients(0)["c"])
        after = opened.finish().result()
        for name, value in initial().items():
            assert np.array_equal(after[name], value - LEARNING_RATE * gradients(0)[name])
    assert applied_once(cluster, 1)


def test_step_abandoned_by_close_is_completed_after_reopening() -> None:
    """The model closes after block 0 is applied. A new handle repeats the step, and block 0 is not applied twice
    (S7 restarted-rank).
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = open_model(cluster, client)
        opened = model.begin()
        opened.put("a", gradients(0)["a"])
        until(lambda: cluster.models[1].versions[0] == 1)
        model.close()
        again = model_of(client)
        assert again.step == 0
        after = streamed_step(again, 0)
        for name, value in initial().items():
            assert np.array_equal(after[name], value - LEARNING_RATE * gradients(0)[name])
    assert applied_once(cluster, 1)


def test_cancelled_asyncio_finish_is_completed_by_wait() -> None:
    """A step is streamed through the asyncio client and its `finish` is cancelled. `wait` completes it exactly once."""
    cluster = FakeCluster()

    async def run() -> None:
        async with aio.connect(
            list(cluster.addresses.values()), network=lambda: FakeNetwork(cluster), timeout=30
        ) as client:
            model = await client.model(
                "demo", SHAPES, optimizer=paramserver.sgd(0.5), rank=0, initial=initial, block_bytes=4096
            )
            opened = await model.begin()
            assert (opened.step, opened.streamed, opened.missing) == (0, True, tuple(SHAPES))
            opened.put("a", gradients(0)["a"])
            opened.buffer["b"][:] = gradients(0)["b"]
            opened.put("b")
            opened.put("c", gradients(0)["c"])
            cluster.hold = True
            finishing = asyncio.ensure_future(opened.finish())
            await asyncio.sleep(0)
            finishing.cancel()
            with pytest.raises(asyncio.CancelledError):
                await finishing
            with cluster.lock:
                cluster.hold = False
                cluster.set_view(cluster.models[1])
            assert (await model.wait()).version == 1

    asyncio.run(run())
    assert applied_once(cluster, 1)
