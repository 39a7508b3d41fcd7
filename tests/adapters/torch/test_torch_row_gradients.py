"""The embedding modules sum row gradients with their own loop, which must be bit-identical to PyTorch's."""

from functools import partial

import numpy as np
import pytest
import torch

import paramserver
import paramserver.torch
from paramserver.numerics.tables.keys import distinct, unhashed
from paramserver.worker.adapters.pytorch.embedding.modules import read_with


@pytest.mark.parametrize(
    ("kind", "shape", "options"),
    [
        *(("Embedding", shape, {}) for shape in [(), (0, 3), (700, 3)]),
        ("Embedding", (900,), {"padding_idx": 2}),
        *(("EmbeddingBag", (size, 1), {"mode": mode}) for mode in ("sum", "mean", "max") for size in (2000, 40_000)),
    ],
)
@pytest.mark.parametrize("dtype", [torch.int32, torch.int64])
@pytest.mark.each_value
def test_outputs_and_gradients_equal_those_of_pytorch(kind, shape, options, dtype):
    """Our embedding module and PyTorch's look up the same random rows. Outputs and gradients are exactly equal."""
    torch.manual_seed(0)
    theirs, ours = (getattr(library, kind)(30, 19, **options) for library in (torch.nn, paramserver.torch))

    # The module numbers its rows by the hashes of their keys. Use that order, because it affects PyTorch's sort.
    by_row = torch.from_numpy(unhashed(hashes := distinct(np.arange(30)).hashes)).to(dtype)
    ours.padding_idx = None if theirs.padding_idx is None else int(by_row[theirs.padding_idx])

    def lookup(keys):
        return {"ids": theirs.weight.detach().numpy()[hashes.searchsorted(keys["ids"].hashes)]}

    ours._connect(partial(read_with, lookup), "ids", ours._spec(paramserver.sgd(1.0)).named("ids"))
    ours._notify = lambda: None
    rows = torch.randint(30, shape, dtype=dtype)
    outputs = theirs(rows).mul_(3), ours(by_row[rows]).mul_(3)  # Scripts may change an output in place.
    assert torch.equal(*outputs)
    torch.autograd.backward(outputs, [torch.randn_like(outputs[0])] * 2)
    gradient = torch.zeros(30, 19)
    gradient[hashes.searchsorted(ours._hashes)] = ours.touched.grad
    assert torch.equal(gradient, theirs.weight.grad)
