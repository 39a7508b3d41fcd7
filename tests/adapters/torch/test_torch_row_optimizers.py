"""The optimizers of tables compared with PyTorch, and with their published formulas where PyTorch has none."""

import math

import numpy as np
import pytest
import torch

import paramserver
from paramserver.numerics.tables.batches import summed
from paramserver.numerics.tables.keys import distinct, hashed
from paramserver.server.shard.machine.tables.store.row_store import RowStore

ROWS, DIM, STEPS = 40, 11, 30
ALL = hashed(np.arange(ROWS))


def assert_matches_reference(optimizer, reference, *, every_row=False):
    """Apply the same gradients to a table and a reference, compare them, and return the rows.

    `reference(weights)` returns a step function that accepts keys and gradients.
    """
    spec = paramserver.table(DIM, optimizer, max_rows=ROWS, init_scale=1.0).named("ids")
    store, draw = RowStore(spec, range(1)), np.random.default_rng(0)
    weights = torch.from_numpy(store.lookup(ALL)[1]).double()
    step = reference(weights)
    for _ in range(STEPS):
        keys = np.concatenate([draw.integers(0, ROWS, 25), np.arange(ROWS * every_row)])
        gradients = draw.standard_normal((len(keys), DIM), np.float32)
        store.apply([summed(spec, distinct(keys), gradients)], divisor=2)
        step(torch.from_numpy(keys), torch.from_numpy(gradients).double() / 2)
    rows = store.lookup(ALL)[1]
    np.testing.assert_allclose(rows, weights.detach().numpy(), rtol=2e-5, atol=1e-5)  # float32 against float64
    return rows


def in_torch(kind, *, sparse=True, **options):
    def reference(weights):
        optimizer = kind([weights.requires_grad_()], **options)

        def step(keys, gradients):
            optimizer.zero_grad()
            torch.nn.functional.embedding(keys, weights, sparse=sparse).backward(gradients)
            optimizer.step()

        return step

    return reference


@pytest.mark.filterwarnings("ignore:Sparse invariant checks")
@pytest.mark.parametrize(
    ("optimizer", "reference"),
    [
        (paramserver.sgd(0.1), in_torch(torch.optim.SGD, lr=0.1)),
        (paramserver.adagrad(0.1), in_torch(torch.optim.Adagrad, lr=0.1)),
        (
            paramserver.adagrad(0.1, lr_decay=0.1, initial_accumulator_value=0.5, epsilon=0.01),
            in_torch(torch.optim.Adagrad, lr=0.1, lr_decay=0.1, initial_accumulator_value=0.5, eps=0.01),
        ),
        (paramserver.adam(0.01), in_torch(torch.optim.SparseAdam, lr=0.01)),
        (
            paramserver.adam(0.05, beta1=0.5, beta2=0.9, epsilon=0.1),
            in_torch(torch.optim.SparseAdam, lr=0.05, betas=(0.5, 0.9), eps=0.1),
        ),
    ],
)
def test_rows_match_pytorchs_sparse_optimizers(optimizer, reference):
    assert_matches_reference(optimizer, reference)


@pytest.mark.parametrize(("ours", "theirs"), [("sgd", "SGD"), ("adagrad", "Adagrad"), ("adam", "Adam")])
def test_weight_decay_matches_the_dense_optimizer_when_every_row_is_updated(ours, theirs):
    reference = in_torch(getattr(torch.optim, theirs), sparse=False, lr=0.01, weight_decay=0.3)
    assert_matches_reference(getattr(paramserver, ours)(0.01, weight_decay=0.3), reference, every_row=True)


def per_row(update):
    def reference(weights):
        def step(keys, gradients):
            for key in keys.unique().tolist():
                update(key, weights[key], gradients[keys == key].sum(0))

        return step

    return reference


def test_rowwise_adagrad_follows_its_paper():
    """After 30 steps, the rows match a direct implementation of the published formula.

    Mudigere et al., 2022, "Software-hardware co-design for fast and scalable training of DLRMs".
    """
    moments = [0.0] * ROWS

    def update(key, row, gradient):
        moments[key] += float(gradient.square().mean())
        row -= 0.1 * gradient / (math.sqrt(moments[key]) + 0.01)

    assert_matches_reference(paramserver.rowwise_adagrad(0.1, epsilon=0.01), per_row(update))


def test_ftrl_follows_its_paper():
    """After 30 steps, the rows match the published algorithm, and L1 regularization has zeroed some values.

    McMahan et al., 2013, "Ad click prediction: a view from the trenches", algorithm 1.
    """
    alpha, beta, l1, l2, z, n = 0.5, 1.0, 0.8, 0.2, np.zeros((ROWS, DIM)), np.zeros((ROWS, DIM))

    def update(key, row, gradient):
        for column, g in enumerate(gradient.tolist()):
            i = key, column
            sigma = (math.sqrt(n[i] + g * g) - math.sqrt(n[i])) / alpha
            z[i] += g - sigma * float(row[column])
            n[i] += g * g
            shrunk = z[i] - math.copysign(l1, z[i])
            row[column] = 0.0 if abs(z[i]) <= l1 else -shrunk / ((beta + math.sqrt(n[i])) / alpha + l2)

    assert (
        0.1
        < (assert_matches_reference(paramserver.ftrl(alpha, l1=l1, l2=l2, beta=beta), per_row(update)) == 0).mean()
        < 0.9
    )
