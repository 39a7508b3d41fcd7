"""The driver of a Ray parameter server, based on Ray's example: worker actors compute, and a server actor sums.

With `--restarts`, Ray restarts actors and retries calls without limit (`max_restarts`, `max_task_retries`). With
`--checkpoint FILE`, the server actor saves periodically and loads the file after a restart, as Ray's documentation on
actor checkpoints shows.
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from typing import Any

import numpy as np
import ray

from benchmarks.faults.peers.ledger import BLOCKS, CHECKPOINT_EVERY, Ledger
from benchmarks.peers import ray as peer_ray


class Server:
    def __init__(self, ranks: int, checkpoint: str | None) -> None:
        self.weights, self.version, self.checkpoint = np.zeros((ranks, BLOCKS)), 0, checkpoint
        if checkpoint is not None and os.path.exists(checkpoint):
            saved = np.load(checkpoint)
            self.weights, self.version = saved["weights"], int(saved["version"])

    def apply(self, *gradients: Any) -> Any:
        self.weights = self.weights + sum(gradients)
        self.version += 1
        if self.checkpoint is not None and self.version % CHECKPOINT_EVERY == 0:
            np.savez(f"{self.checkpoint}.new.npz", weights=self.weights, version=self.version)
            os.replace(f"{self.checkpoint}.new.npz", self.checkpoint)
        return self.weights

    def pid(self) -> int:
        return os.getpid()


class Worker:
    def __init__(self, rank: int, ranks: int) -> None:
        self.gradient = np.zeros((ranks, BLOCKS))
        self.gradient[rank] = 1

    def compute(self, weights: Any) -> Any:
        return self.gradient

    def pid(self) -> int:
        return os.getpid()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument("--ranks", type=int, required=True)
    parser.add_argument("--address", required=True)
    parser.add_argument("--record", type=Path, required=True)
    parser.add_argument("--stop", type=Path, required=True)
    parser.add_argument("--restarts", action="store_true")
    parser.add_argument("--checkpoint")
    options = parser.parse_args()
    peer_ray.start(options.ranks + 1, 100, options.address)
    retries = {"max_restarts": -1, "max_task_retries": -1} if options.restarts else {}
    server = ray.remote(Server).options(**retries).remote(options.ranks, options.checkpoint)
    remote = ray.remote(Worker).options(**retries)
    workers = [remote.remote(rank, options.ranks) for rank in range(options.ranks)]
    ledger = Ledger(options.record, options.stop)
    pids = {"server": ray.get(server.pid.remote()), "worker": ray.get(workers[-1].pid.remote())}
    ledger.write("start", step=0, pids=pids)
    weights = np.zeros((options.ranks, BLOCKS))
    for step in ledger.steps():
        try:
            weights = ray.get(server.apply.remote(*[worker.compute.remote(weights) for worker in workers]))
        except Exception as error:
            # If a call failed because one of its inputs failed, the cause is more informative than the wrapper.
            ledger.error(step, getattr(error, "cause", None) or error)
            raise
    ledger.final({rank: weights[rank].tolist() for rank in range(options.ranks)})


if __name__ == "__main__":
    main()
