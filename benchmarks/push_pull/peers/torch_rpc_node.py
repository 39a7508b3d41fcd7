"""One trainer of a torch RPC parameter server, and the object that the server holds.

It follows PyTorch's tutorial on batch updates. The server adds each trainer's gradient to a sum. The last call of a
step updates the weights, and all calls of the step return them.

There are no extra copies: the first gradient of a step is the accumulator, and NumPy arrays share memory with tensors.
With `--codec bf16`, both directions send bf16, but the server's sums and weights stay in fp32.
"""

from __future__ import annotations

import argparse
import threading
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.peers.torch_rpc_node import Client
from benchmarks.push_pull.case import LEARNING_RATE, SEED
from benchmarks.push_pull.pacing import Pace

TIMEOUT_S = 300.0


class Server:
    """The weights and the current step's sum. Only the server process has an instance."""

    def __init__(self, elements: int, workers: int, optimizer: str, fused: bool) -> None:
        self.weights = torch.zeros(elements)
        self.adamw = torch.optim.AdamW([self.weights], LEARNING_RATE, fused=fused) if optimizer == "adamw" else None
        self.workers = workers
        self.lock = threading.Lock()
        self.sum: Any = None
        self.count = 0
        self.response: Any = torch.futures.Future()

    def add_gradient(self, gradient: Any) -> Any:
        with self.lock:
            response = self.response
            if self.count == 0:
                self.sum = gradient.to(torch.float32)
            else:
                self.sum.add_(gradient)
            self.count += 1
            if self.count == self.workers:
                self.step()
                self.count, self.response, self.sum = 0, torch.futures.Future(), None
                # The weights need no copy, because each trainer waits for this response before it pushes again.
                response.set_result(self.weights.to(gradient.dtype))
        return response

    def step(self) -> None:
        if self.adamw is None:
            self.weights.sub_(self.sum, alpha=LEARNING_RATE / self.workers)
            return
        self.weights.grad = self.sum.div_(self.workers)
        self.adamw.step()
        self.weights.grad = None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--address", required=True)
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument("--elements", type=int, required=True)
    parser.add_argument("--codec", choices=("fp32", "bf16"), required=True)
    parser.add_argument("--gate", type=Path, required=True)
    parser.add_argument("--record", type=Path, required=True)
    options = parser.parse_args()
    client = Client(options.address, options.rank, rpc_timeout=TIMEOUT_S)
    rng = np.random.default_rng(SEED + options.rank)
    gradient = rng.standard_normal(options.elements, dtype=np.float32)
    for _ in Pace(options.gate, options.record).steps():
        tensor = torch.from_numpy(gradient)
        if options.codec == "bf16":
            tensor = tensor.to(torch.bfloat16)
        response = client.call_deferred("add_gradient", tensor)
        weights = response.to(torch.float32).numpy()
        if weights.shape != gradient.shape:
            raise RuntimeError(f"the weights have the unexpected shape {weights.shape}")


if __name__ == "__main__":
    main()
