"""The largest gradient that each optimizer accepts (S26 no-silent-overflow)."""

import math

import numpy as np
import pytest

import paramserver
from paramserver.model.gradient_limits import dense_limit, row_limit
from paramserver.model.layout import Layout
from paramserver.model.spec import Mode, ModelSpec, Reduction, TensorSpec
from paramserver.numerics.codecs import Codec, encode, first_beyond, received
from paramserver.numerics.optimizers import OPTIMIZERS
from paramserver.numerics.tables.optimizers import ROW_OPTIMIZERS, rule_of, updated
from paramserver.numerics.types import FLOAT_MAX
from paramserver.worker.device.outgoing import StagedGradient
from paramserver.worker.push.gradients import GradientPreparer, Norms

RATES = (1e-3, 1.0, 50.0)


def spec(optimizer, ranks=1, **fields):
    return ModelSpec("m", (TensorSpec("w", (4,)),), optimizer, ranks, **fields)


@pytest.mark.parametrize("rate", RATES)
@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_largest_dense_gradient_leaves_weights_and_state_finite(kind, rate):
    """Fifty steps without a gradient follow, in which momentum applies it again."""
    optimizer = OPTIMIZERS[kind](rate)
    gradient = np.full(4, min(dense_limit(spec(optimizer)), FLOAT_MAX), np.float32)
    weights, state = np.ones(4, np.float32), optimizer.first_state(4)
    for step in range(50):
        weights, state = optimizer.textbook(weights, gradient * np.float32(not step), state, rate)
        assert all(np.isfinite(array).all() for array in (weights, *state[0]))


@pytest.mark.parametrize("rate", [1e-19, *RATES])
@pytest.mark.parametrize("dim", [1, 100])
@pytest.mark.parametrize("kind", ROW_OPTIMIZERS)
def test_largest_row_gradient_leaves_the_row_finite(kind, dim, rate):
    table = paramserver.table(dim, ROW_OPTIMIZERS[kind](rate), max_rows=10)
    limit = min(row_limit(spec(paramserver.sgd(0.1)), table), FLOAT_MAX)
    row = np.zeros((1, table.width), np.float32)
    row[:, :dim] = 0.5
    assert np.isfinite(updated(rule_of(table.optimizer, 0, 1, None), row, np.full((1, dim), limit, np.float32))).all()
    assert limit > 1e17


def test_gradient_that_a_device_has_encoded_is_checked_too():
    preparer = GradientPreparer(Layout(spec(paramserver.adam())), Codec.BF16, Norms())
    values = received(Codec.BF16, encode(Codec.BF16, np.array([1, 1, -1e20, 1], np.float32)), 4)
    with pytest.raises(paramserver.errors.NonFinite, match="tensor 'w' at element 2, above"):
        preparer.prepare(StagedGradient(values, None), partial=False, step=0)


def test_limit_leaves_room_for_a_sum_and_does_not_apply_to_a_clipped_gradient():
    adam = paramserver.adam()
    assert dense_limit(spec(adam, 4)) == dense_limit(spec(adam, 4, reduction=Reduction.SUM, mode=Mode.ASP)) == 2.0**63
    assert dense_limit(spec(adam, 3, reduction=Reduction.SUM)) == 2.0**61
    assert dense_limit(spec(adam), 1.0) == dense_limit(spec(paramserver.sgd(1.0))) == math.inf
    assert dense_limit(spec(adam), math.inf) == 2.0**63


@pytest.mark.parametrize("codec", [Codec.FP32, Codec.BF16])
def test_leader_accepts_what_the_worker_accepts_after_rounding(codec):
    limit = np.float32(2.0**63)
    values = np.array([limit, np.nextafter(-limit, np.float32(0)), -limit * 1.01], np.float32)
    assert first_beyond(codec, values, largest=2.0**63) == 2
    assert first_beyond(Codec.FP32, received(codec, encode(codec, values), 3), largest=2.0**63) == 2
