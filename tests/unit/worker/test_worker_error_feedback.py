"""int8 and topk on a worker: what a step leaves out is in the next ones, once (S12 encode-once)."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.numerics.codecs import floats
from paramserver.numerics.gradient_codecs import encode, payload_bytes, received
from paramserver.numerics.optimizers import sgd
from paramserver.numerics.types import GradientCodec
from paramserver.wire.frames import BlockFrame, BlockStatus, PushKind
from paramserver.worker import errors
from paramserver.worker.push.error_feedback import ErrorFeedback
from paramserver.worker.push.group_step import GroupStep
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import BLOCKS, SHAPES, applied_once, client_of, gradients, initial, model_of

BOTH = tuple(GradientCodec)
ELEMENTS = 2500
LAYOUT = Layout(ModelSpec("m", (TensorSpec("w", (ELEMENTS,)),), sgd(0.1), 1, block_bytes=4096))


def step_of(feedback: ErrorFeedback, codec: GradientCodec, number: int, gradient: np.ndarray) -> GroupStep:
    return GroupStep(
        step=number,
        blocks=range(3),
        layout=LAYOUT,
        kind=PushKind.GRADIENT,
        gradient=gradient,
        weights=None,
        codec=codec,
        feedback=feedback,
    )


def sent(step: GroupStep) -> list[bytes]:
    frames = [step.next_frame() for _ in range(3)]
    return [bytes(frame.payload) for frame in frames if frame is not None]


def answer(step: GroupStep, *blocks: int) -> None:
    for block in blocks:
        applied = BlockFrame(block=block, step=step.step, version=step.step + 1, status=BlockStatus.APPLIED)
        assert step.handle_answer(applied)


@pytest.mark.parametrize("codec", BOTH)
def test_a_step_that_is_begun_again_has_the_same_bytes_and_one_that_was_applied_moves_on(codec: GradientCodec) -> None:
    gradient = np.random.default_rng(1).standard_normal(ELEMENTS, dtype=np.float32)
    feedback = ErrorFeedback(LAYOUT, codec)
    feedback.begin(0)
    begun = step_of(feedback, codec, 0, gradient)
    first = sent(begun)
    begun.rewind()
    assert sent(begun) == first  # a new stream
    feedback.begin(0)
    again = step_of(feedback, codec, 0, gradient)
    assert sent(again) == first  # given up, and computed again
    answer(again, 0, 2)
    feedback.begin(1)
    later = sent(step_of(feedback, codec, 1, gradient))
    assert [one == other for one, other in zip(first, later, strict=True)] == [False, True, False]
    left_out = gradient[:1024] - floats(received(codec, first[0], 1024))
    assert later[0] == bytes(encode(codec, gradient[:1024] + left_out))


def test_a_block_counts_once_though_its_step_is_sent_again() -> None:
    """As where a part of a round is applied before its roster is made again."""
    gradient = np.random.default_rng(1).standard_normal(ELEMENTS, dtype=np.float32)
    later = []
    for times in (1, 3):
        feedback = ErrorFeedback(LAYOUT, GradientCodec.INT8)
        for _ in range(times):
            feedback.begin(0)
            step = step_of(feedback, GradientCodec.INT8, 0, gradient)
            sent(step)
            answer(step, 0)
        feedback.begin(1)
        later.append(sent(step_of(feedback, GradientCodec.INT8, 1, gradient)))
    assert later[0] == later[1]


def test_a_gradient_that_is_not_finite_leaves_nothing_behind() -> None:
    feedback = ErrorFeedback(LAYOUT, GradientCodec.INT8)
    wrong = np.full(ELEMENTS, 0.3, np.float32)
    wrong[5] = np.nan
    step = step_of(feedback, GradientCodec.INT8, 0, wrong)
    sent(step)
    answer(step, 0, 1, 2)
    feedback.begin(1)
    for payload in sent(step_of(feedback, GradientCodec.INT8, 1, np.ones(ELEMENTS, np.float32)))[:2]:
        assert np.isfinite(floats(received(GradientCodec.INT8, payload, 1024))).all()


@pytest.mark.parametrize("name", ["int8", "topk"])
def test_the_sum_of_many_steps_is_that_of_their_gradients(name: str) -> None:
    """Each step is off, all together are no more so than one."""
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
    wanted = np.concatenate([one.ravel() for one in gradient.values()])
    away = np.abs(mean - wanted).mean() / np.abs(wanted).mean()
    assert away < (0.001 if name == "int8" else 0.5)


def test_with_a_norm_parts_and_skipped_steps() -> None:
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
def test_only_gradients_are_sent_so(field: str, value: Any) -> None:
    with client_of(FakeCluster()) as client, pytest.raises(errors.InvalidArgument, match=f"{field} .*'fp32', 'bf16'"):
        model_of(client, **{field: value})
