"""One rank of the recommender, which takes a step whenever its gate grants one (`push_pull/pacing.py`)."""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np
import torch

from benchmarks.push_pull.pacing import Pace
from benchmarks.tables.dlrm import SIZES
from benchmarks.tables.dlrm_worker import DENSE, Recommender, distributed, table_sizes

SYSTEM, TABLES = "collection", 26


def train(rank: int, pace: Pace) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    sizes, batch = table_sizes(TABLES), SIZES[str(TABLES)][0]
    net, optimizer = distributed(SYSTEM, Recommender(SYSTEM, sizes))
    random = np.random.default_rng(rank)
    for _ in pace.steps():
        keys = torch.from_numpy(random.zipf(1.05, (TABLES, batch)) % np.c_[sizes])
        optimizer.zero_grad()
        net(torch.randn(batch, DENSE), keys).square().mean().backward()
        optimizer.step()


if __name__ == "__main__":
    train(int(sys.argv[1]), Pace(Path(sys.argv[2]), Path(sys.argv[3])))
