"""Defines the workloads, and the model that the other systems' servers hold.

`paramserver bench` runs `lookup`, `rows` and `blocks` too, so the package defines their models and operations.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from paramserver.lab.bench.workloads import DIM, RATE, Operation, initial_rows
from paramserver.lab.bench.workloads import ROWS as ROWS

VALUES = 4096
LARGE_ROWS = 2_000_000
FIELDS, FIELD_ROWS = 8, 25_000
BOUND_MS = 1000
WORKLOADS = {
    "lookup": "A reader looks up rows of 16 values in a table of 100,000 rows.",
    "bounded": "The same with `bounded(1000)`. The other systems have only one kind of read.",
    "rows": "An asynchronous worker looks up rows, and pushes their gradients (Adagrad).",
    "overlap": "The same, but the worker starts its next lookup before it waits for the push.",
    "dense": "An asynchronous worker pushes a gradient of 16 KiB, and receives the weights (SGD).",
    "mixed": "Like `lookup`, while one worker per client process updates that table. Only the lookups are counted.",
    "fields": "A reader looks up the keys in each of eight tables, in one call.",
    "grpc": "Like `lookup`, with plain gRPC: `StreamRows`, or before 0.12.0 one `Lookup` per part.",
    "large": "Like `rows`, in a table for two million rows.",
    "placed": "Like `rows`, with a position in each push.",
    "click": "Like `rows` with eight tables, and a dense layer of 16 KiB whose weights the worker receives (Adam).",
    "deepfm": "An asynchronous PyTorch worker trains a DeepFM (16 tables, 66,000 dense weights) on KEYS examples.",
    "recommender": "The same DeepFM in synchronous training.",
    "block": "A synchronous worker pushes a gradient of 1 MiB, and receives the weights (AdamW).",
    "blocks": "The same with 16 MiB.",
}
SYNCHRONOUS = {"recommender": 20, "block": 80, "blocks": 8}
"""The steps per second of a burst. Synchronous workers must all take the same number of steps."""
DENSE_VALUES = {"dense": VALUES, "block": 1 << 18, "blocks": 4 << 20}
WITH_TORCH = ("deepfm", "recommender")
OF_PEERS = ("lookup", "bounded", "rows", "overlap", "dense")
"""The workloads that the other systems run too."""


class Point(NamedTuple):
    workload: str
    clients: int
    keys: int = 100
    models: int = 1
    """The clients are divided evenly among this many models. The other systems have only one."""

    @classmethod
    def parse(cls, text: str) -> Point:
        """Read WORKLOAD:CLIENTS[:KEYS[:MODELS]]. Raises ValueError."""
        workload, *numbers = text.split(":")
        if workload not in WORKLOADS or not 1 <= len(numbers) <= 3 or min(map(int, numbers)) < 1:
            raise ValueError(text)
        point = cls(workload, *map(int, numbers))
        if point.clients % point.models:
            raise ValueError(text)
        return point

    @property
    def name(self) -> str:
        if self.models > 1:
            return ":".join(map(str, self))
        return ":".join(map(str, self[: 2 if self.workload in DENSE_VALUES else 3]))

    @property
    def gradient_shape(self) -> tuple[int, ...]:
        return (DENSE_VALUES[self.workload],) if self.workload in DENSE_VALUES else (self.keys, DIM)

    @property
    def only_reads(self) -> bool:
        """Whether the clients read a table that never changes."""
        return self.workload in ("lookup", "bounded", "grpc")


class Store:
    """The model and its optimizers in NumPy."""

    def __init__(self) -> None:
        self._weights, self._rows, self._trained = np.zeros(VALUES, np.float32), initial_rows(), initial_rows()
        self._squares = np.ones_like(self._rows)

    def dense(self, gradient: np.ndarray) -> np.ndarray:
        self._weights = self._weights - RATE * gradient
        return self._weights

    def lookup(self, keys: np.ndarray, trained: bool) -> np.ndarray:
        return (self._trained if trained else self._rows)[keys]

    def push(self, keys: np.ndarray, gradients: np.ndarray) -> None:
        self._squares[keys] = squares = self._squares[keys] + gradients * gradients
        self._trained[keys] -= RATE * gradients / np.sqrt(squares)


def on_store(call: Callable[..., Any], point: Point) -> Operation:
    """Return the point's operation, given a function that calls a method of a remote `Store`."""
    if point.only_reads:
        return lambda keys, _: call("lookup", keys, False)
    if point.workload == "dense":
        return lambda _, gradient: call("dense", gradient)
    return lambda keys, gradients: (call("lookup", keys, True), call("push", keys, gradients))
