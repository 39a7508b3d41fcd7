"""Tests error feedback for int8 and topk: each step's compression residual is carried over once (S12 encode-once)."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.numerics.codecs import floats
from paramserver.numerics.gradient_codecs import encode, payload_bytes, received
from paramserver.numerics.optimizers import sgd
from paramserver.numerics.types import GradientCodec
from paramserver.worker.push.error_feedback import ErrorFeedback
from paramserver.worker.push.shard_push import ShardPush
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import BLOCKS, SHAPES, applied_once, client_of, gradients, initial, model_of
from tests.unit.worker.pushes import acknowledge, blocks_of, shard_push

CODECS = tuple(GradientCodec)
ELEMENTS = 2500
LAYOUT = Layout(ModelSpec("m", (TensorSpec("w", (ELEMENTS,)),), sgd(0.1), 1, block_bytes=4096))


def step_of(feedback: ErrorFeedback, codec: GradientCodec, number: int, gradient: np.ndarray) -> ShardPush:
    return shard_push(LAYOUT, gradient, step=number, codec=codec, feedback=feedback)


def send_blocks(step: ShardPush) -> list[bytes]:
    return [bytes(block.payload) for block in blocks_of(step)]


@pytest.mark.parametrize("codec", CODECS)
def test_residual_advances_only_for_acknowledged_blocks(codec: GradientCodec) -> None:
    """Resending or recomputing a step gives the same bytes. In the next step, only the acknowledged blocks include a
    residual.
    """
    gradient = np.random.default_rng(1).standard_normal(ELEMENTS, dtype=np.float32)
    feedback = ErrorFeedback(LAYOUT, codec)
    feedback.begin(0)
    begun = step_of(feedback, codec, 0, gradient)
    first = send_blocks(begun)
    assert send_blocks(begun) == first  # a new stream
    feedback.begin(0)
    again = step_of(feedback, codec, 0, gradient)
    assert send_blocks(again) == first  # The step was abandoned and recomputed.
    acknowledge(again, 0, 2)
    feedback.begin(1)
    later = send_blocks(step_of(feedback, codec, 1, gradient))
    assert [old == new for old, new in zip(first, later, strict=True)] == [False, True, False]
    residual = gradient[:1024] - floats(received(codec, first[0], 1024))
    assert later[0] == bytes(encode(codec, gradient[:1024] + residual))


def test_residual_is_added_once_when_a_step_is_repeated() -> None:
    """One or three acknowledgements of a block give the same next step. Repeats occur when a partly applied round
    changes its members.
    """
    gradient = np.random.default_rng(1).standard_normal(ELEMENTS, dtype=np.float32)
    later = []
    for times in (1, 3):
        feedback = ErrorFeedback(LAYOUT, GradientCodec.INT8)
        for _ in range(times):
            feedback.begin(0)
            step = step_of(feedback, GradientCodec.INT8, 0, gradient)
            send_blocks(step)
            acknowledge(step, 0)
        feedback.begin(1)
        later.append(send_blocks(step_of(feedback, GradientCodec.INT8, 1, gradient)))
    assert later[0] == later[1]


def test_nan_gradient_does_not_poison_the_residual() -> None:
    """One step contains NaN. The next step's payloads are finite."""
    feedback = ErrorFeedback(LAYOUT, GradientCodec.INT8)
    wrong = np.full(ELEMENTS, 0.3, np.float32)
    wrong[5] = np.nan
    step = step_of(feedback, GradientCodec.INT8, 0, wrong)
    send_blocks(step)
    acknowledge(step, 0, 1, 2)
    feedback.begin(1)
    for payload in send_blocks(step_of(feedback, GradientCodec.INT8, 1, np.ones(ELEMENTS, np.float32)))[:2]:
        assert np.isfinite(floats(received(GradientCodec.INT8, payload, 1024))).all()


@pytest.mark.parametrize("name", ["int8", "topk"])
def test_compression_error_does_not_accumulate_over_steps(name: str) -> None:
    """The same gradient is pushed 60 times. The mean update is within 0.1% of it for int8, and within 50% for topk."""
    cluster = FakeCluster()
    codec = GradientCodec[name.upper()]
    steps, random = 60, np.random.default_rng(3)
    gradient = {tensor: random.standard_normal(shape).astype(np.float32) for tensor, shape in SHAPES.items()}
    with client_of(cluster) as client:
        model = model_of(client, codec=name, initial={tensor: np.zeros(shape) for tensor, shape in SHAPES.items()})
        assert (model.codec, model.weights_codec) == (codec, paramserver.Codec.FP32)
        for _ in range(steps):
            weights = model.push_pull(gradient).result()
        size = sum(len(payload) for _, _, payload in cluster.payloads[-BLOCKS:])
        assert size == sum(payload_bytes(codec, elements) for elements in (1024,) * 4 + (905,))
        assert applied_once(cluster, steps)
    mean = weights.flat / np.float32(-0.5 * steps)
    wanted = np.concatenate([array.ravel() for array in gradient.values()])
    relative_error = np.abs(mean - wanted).mean() / np.abs(wanted).mean()
    assert relative_error < (0.001 if name == "int8" else 0.5)


def test_int8_works_with_norm_clipping_and_skipped_steps() -> None:
    """The first update has the clipped norm. A second step with an infinite value is skipped."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client, codec="int8", clip_norm=1.0, non_finite=paramserver.NonFinite.SKIP)
        weights = model.push_pull(gradients(0)).result()
        moved = np.concatenate([(weights[name] - initial()[name]).ravel() for name in SHAPES])
        assert np.linalg.norm(moved) == pytest.approx(0.5, rel=0.05)
        wrong = gradients(1)
        wrong["a"][0, 0] = np.inf
        assert np.array_equal(model.push_pull(wrong).result()["a"], weights["a"])


@pytest.mark.parametrize("field", ["weights_codec", "log_codec"])
@pytest.mark.parametrize("value", ["int8", GradientCodec.TOPK])
def test_int8_and_topk_are_rejected_for_weights_and_the_log(field: str, value: Any) -> None:
    with client_of(FakeCluster()) as client, pytest.raises(errors.InvalidArgument, match=f"{field} .*'fp32', 'bf16'"):
        model_of(client, **{field: value})
