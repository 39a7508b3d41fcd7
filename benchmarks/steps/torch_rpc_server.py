"""The object that the server of torch RPC holds."""

from __future__ import annotations

import torch

from benchmarks.push_pull.peers import torch_rpc_node
from benchmarks.steps.points import MOMENTUM, RATE


class Server(torch_rpc_node.Server):
    """Sums the gradients of a step, and applies their mean with momentum."""

    def __init__(self, values: int, workers: int) -> None:
        super().__init__(values, workers, "sgd", fused=False)
        self._optimizer = torch.optim.SGD([self.weights], RATE, MOMENTUM)

    def step(self) -> None:
        self.weights.grad = self.sum.div_(self.workers)
        self._optimizer.step()
