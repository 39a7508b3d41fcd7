"""One trainer of a torch RPC parameter server, and the object that the server holds.

It follows PyTorch's tutorial on batch updates: the last call of a step applies the sum, and all calls return the new
weights. With a checkpoint file, the server saves periodically and loads the file at startup. All timeouts are
PyTorch's defaults.
"""

from __future__ import annotations

import argparse
import os
import threading
from pathlib import Path
from typing import Any

import torch

from benchmarks.faults.peers.ledger import BLOCKS, CHECKPOINT_EVERY, Ledger
from benchmarks.peers.torch_rpc_node import Client


class Server:
    """The weights and the current step's sum. Only the server process has an instance."""

    def __init__(self, ranks: int, checkpoint: str | None, stop: str) -> None:
        self.ranks, self.checkpoint, self.stop = ranks, checkpoint, Path(stop)
        self.lock = threading.Lock()
        self.weights, self.version = torch.zeros(ranks, BLOCKS), 0
        if checkpoint is not None and os.path.exists(checkpoint):
            saved = torch.load(checkpoint)
            self.weights, self.version = saved["weights"], saved["version"]
        self.begin()

    def begin(self) -> None:
        self.sum, self.count = torch.zeros(self.ranks, BLOCKS), 0
        self.response: Any = torch.futures.Future()

    def add_gradient(self, gradient: Any) -> Any:
        with self.lock:
            response = self.response
            self.sum += gradient
            self.count += 1
            if self.count == self.ranks:
                self.weights = self.weights + self.sum
                self.version += 1
                if self.checkpoint is not None and self.version % CHECKPOINT_EVERY == 0:
                    self.save(self.checkpoint)
                self.begin()
                # All trainers must take the same number of steps, so the server decides when the drill is over.
                response.set_result((self.weights, self.stop.exists()))
        return response

    def save(self, path: str) -> None:
        torch.save({"weights": self.weights, "version": self.version}, f"{path}.new")
        os.replace(f"{path}.new", path)

    def next_step(self) -> int:
        return self.version


def train(client: Client, rank: int, ranks: int, ledger: Ledger) -> None:
    first = client.call("next_step")
    ledger.next_step = first
    ledger.write("start", step=first)
    gradient = torch.zeros(ranks, BLOCKS)
    gradient[rank] = 1
    for step in ledger.steps():
        try:
            weights, over = client.call_deferred("add_gradient", gradient)
        except Exception as error:
            ledger.error(step, error)
            raise
        if over:
            ledger.write("step", step=step)
            ledger.final({rank: weights[rank].tolist()})
            return


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--address", required=True)
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument("--ranks", type=int, required=True)
    parser.add_argument("--record", type=Path, required=True)
    parser.add_argument("--stop", type=Path, help="unused, because the server decides when to stop")
    options = parser.parse_args()
    client = Client(options.address, options.rank)
    # The ledger gets no stop file, because a trainer that stopped on its own would leave the others waiting.
    train(client, options.rank, options.ranks, Ledger(options.record, Path("/nonexistent")))
    client.close()


if __name__ == "__main__":
    main()
