"""The driver of a Ray parameter server, based on Ray's example.

Worker actors return gradients. The server actor sums them and updates the weights, which the workers receive in their
next call.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

import numpy as np
import ray

from benchmarks.peers import ray as peer_ray
from benchmarks.push_pull.case import LEARNING_RATE, SEED
from benchmarks.push_pull.pacing import Pace


@ray.remote
class Server:
    def __init__(self, elements: int) -> None:
        self.weights = np.zeros(elements, np.float32)
        self.sum = np.empty(elements, np.float32)

    def apply(self, *gradients: Any) -> Any:
        """Apply the mean gradient. The arguments are views of shared memory, and Ray copies the result into it."""
        total = gradients[0]
        for gradient in gradients[1:]:
            total = np.add(total, gradient, out=self.sum)
        np.multiply(total, np.float32(LEARNING_RATE / len(gradients)), out=self.sum)
        self.weights -= self.sum
        return self.weights


@ray.remote
class Worker:
    def __init__(self, rank: int, elements: int) -> None:
        rng = np.random.default_rng(SEED + rank)
        self.gradient = rng.standard_normal(elements, dtype=np.float32)

    def compute(self, weights: Any) -> Any:
        if weights is not None and weights.shape != self.gradient.shape:
            raise RuntimeError(f"the weights have the unexpected shape {weights.shape}")
        return self.gradient


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", type=int, required=True)
    parser.add_argument("--elements", type=int, required=True)
    parser.add_argument("--store-mb", type=int, required=True)
    parser.add_argument("--address", required=True)
    parser.add_argument("--rank", type=int, choices=[0], help="there is one driver")
    parser.add_argument("--gate", type=Path, required=True)
    parser.add_argument("--record", type=Path, required=True)
    options = parser.parse_args()
    peer_ray.start(options.workers + 1, options.store_mb, options.address)
    server = Server.remote(options.elements)
    workers = [Worker.remote(rank, options.elements) for rank in range(options.workers)]
    weights = None
    for _ in Pace(options.gate, options.record).steps():
        weights = server.apply.remote(*[worker.compute.remote(weights) for worker in workers])
        ready, _waiting = ray.wait([weights], timeout=300)
        if not ready:
            raise RuntimeError("a step took more than 300 s")


if __name__ == "__main__":
    main()
