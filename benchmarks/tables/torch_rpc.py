"""torch RPC with one server, no replica and no disk. Workers do not wait for each other.

PyTorch has no keys, so the server has a row for every possible id.
"""

from __future__ import annotations

import os
import threading
from typing import Any

import numpy as np
import torch
from torch.distributed import autograd, rpc
from torch.distributed.optim import DistributedOptimizer

from benchmarks.tables.workload import DIM, EPSILON, IDS, RATE, initial

_served: Any = None


def _all_rows() -> torch.Tensor:
    return torch.from_numpy(initial(np.arange(IDS)))  # NumPy asks for huge pages, as our servers do


def _join(number: int, workers: int, meeting: str) -> None:
    torch.set_num_threads(1)
    os.environ.update(TP_SOCKET_IFNAME="lo", GLOO_SOCKET_IFNAME="lo")
    options = rpc.TensorPipeRpcBackendOptions(init_method=f"file://{meeting}", rpc_timeout=600)
    rpc.init_rpc(f"p{number}", rank=number, world_size=workers + 1, rpc_backend_options=options)


def _on_server(method: str, *arguments: Any) -> Any:
    return getattr(_served, method)(*arguments)


def _weight() -> rpc.RRef:
    return rpc.RRef(_served.weight)


class Documented:
    """As in PyTorch's tutorial: a remote EmbeddingBag, distributed autograd and a DistributedOptimizer."""

    @staticmethod
    def serve(workers: int, meeting: str) -> None:
        global _served
        _served = torch.nn.EmbeddingBag.from_pretrained(_all_rows(), freeze=False, mode="sum", sparse=True)
        _join(0, workers, meeting)

    def __init__(self, rank: int, workers: int, meeting: str) -> None:
        _join(rank + 1, workers, meeting)
        self._optimizer = DistributedOptimizer(torch.optim.Adagrad, [rpc.rpc_sync("p0", _weight)], lr=RATE, eps=EPSILON)

    def step(self, ids: np.ndarray, gradient: np.ndarray) -> np.ndarray:
        with autograd.context() as context:
            rows = rpc.rpc_sync("p0", _on_server, ("forward", torch.from_numpy(ids)[:, None]))
            autograd.backward(context, [torch.dot(rows.view(-1), torch.from_numpy(gradient).view(-1))])
            self._optimizer.step(context)
        return rows.detach().numpy()


class _Matrix:
    """Adagrad on distinct ids, in the fewest operations that PyTorch allows."""

    def __init__(self) -> None:
        self._weights, self._lock = _all_rows(), threading.Lock()
        self._squares = torch.from_numpy(np.full((IDS, DIM), 0, np.float32))

    def lookup(self, ids: torch.Tensor) -> torch.Tensor:
        return self._weights.index_select(0, ids)

    def update(self, ids: torch.Tensor, gradients: torch.Tensor) -> None:
        with self._lock:
            squares = self._squares.index_select(0, ids).addcmul_(gradients, gradients)
            self._squares.index_copy_(0, ids, squares)
            change = torch.div(gradients, squares.sqrt_().add_(EPSILON), out=squares)
            self._weights.index_copy_(0, ids, self.lookup(ids).sub_(change, alpha=RATE))


class Deduplicating:
    """A worker that sends each id once, with the sum of its gradients. Subclasses have `lookup` and `update`."""

    lookup: Any
    update: Any

    def step(self, ids: np.ndarray, gradient: np.ndarray) -> np.ndarray:
        keys, places = map(torch.from_numpy, np.unique(ids, return_inverse=True))
        rows = self.lookup(keys).index_select(0, places)
        self.update(keys, torch.zeros(len(keys), DIM).index_add_(0, places, torch.from_numpy(gradient)))
        return rows.numpy()


class ByHand(Deduplicating):
    """Two plain calls per step."""

    @staticmethod
    def serve(workers: int, meeting: str) -> None:
        global _served
        _served = _Matrix()
        _join(0, workers, meeting)

    def __init__(self, rank: int, workers: int, meeting: str) -> None:
        _join(rank + 1, workers, meeting)

    def lookup(self, keys: torch.Tensor) -> torch.Tensor:
        return rpc.rpc_sync("p0", _on_server, ("lookup", keys))

    def update(self, keys: torch.Tensor, gradients: torch.Tensor) -> None:
        rpc.rpc_sync("p0", _on_server, ("update", keys, gradients))
