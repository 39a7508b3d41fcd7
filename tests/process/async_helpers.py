"""A counting workload for ASP and SSP. Its weights show how many pushes of each rank each block has applied."""

from __future__ import annotations

import numpy as np

import paramserver
from tests.process import raw_client

RANKS, BLOCKS = 4, 6
ZEROS = {"w": np.zeros(BLOCKS * raw_client.BLOCK_ELEMENTS, np.float32)}


def counter(client, name, mode, rank=None, ranks=RANKS, **options):
    """Open a counting model, whose weights start at zero."""
    options = {"optimizer": paramserver.sgd(1.0), "block_bytes": 4096, "initial": ZEROS, **options}
    return client.model(name, ZEROS, mode=mode, ranks=ranks, rank=rank, **options)


def unit_gradient(rank):
    """Return a gradient that adds 1 to this rank's elements."""
    gradient = np.zeros_like(ZEROS["w"])
    gradient[rank::RANKS] = -1
    return {"w": gradient}


def counts(weights):
    """Return the number of applied pushes, indexed by block and rank."""
    values = weights["w"].reshape(BLOCKS, -1, RANKS)
    assert (values == values[:, :1]).all()
    return values[:, 0].astype(int)


def count_up(model, steps, after_step=lambda: None):
    """Push until step `steps`, and check each read against the mode's guarantees."""
    weights = model.pull()
    for step in model.steps(steps):
        seen = counts(weights)
        assert weights.clocks == tuple(seen.min(axis=0))
        assert weights.versions == tuple(seen.sum(axis=1))
        assert seen[:, model.rank].min() == step
        assert model.spec.mode.name == "ASP" or seen.min() >= step - model.spec.staleness
        if step % 3:
            weights = model.push_pull(unit_gradient(model.rank)).result()
        else:
            model.push(unit_gradient(model.rank)).result()
            weights = model.pull()
        after_step()
