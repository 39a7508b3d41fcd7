"""Small test models with and without parameter groups."""

from __future__ import annotations

import numpy as np

import paramserver

ONES = {name: np.ones(size, np.float32) for name, size in (("w", 5000), ("count", 1), ("b", 7))}
GRADIENTS = {"w": ONES["w"], "b": ONES["b"]}


def grouped(client, name, rank=0, ranks=1):
    return client.model(
        name,
        ONES,
        optimizer=paramserver.sgd(1.0, weight_decay=0.5),
        param_groups=[{"params": ["b"], "weight_decay": 0.0}],
        buffers=["count"],
        max_grad_norm=1.0,
        block_bytes=4096,
        initial=ONES,
        rank=rank,
        ranks=ranks,
    )


def plain(client, name, rank=0, ranks=1):
    return client.model(name, GRADIENTS, optimizer=paramserver.sgd(1.0), initial=GRADIENTS, rank=rank, ranks=ranks)
