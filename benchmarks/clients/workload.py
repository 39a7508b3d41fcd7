"""Defines the workloads, and the model that the other systems' servers hold."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, TypeAlias

import numpy as np

ROWS, DIM, VALUES = 100_000, 16, 4096
RATE = 0.01
BOUND_MS = 1000
WORKLOADS = {
    "lookup": "A reader looks up rows of 16 values in a table of 100,000 rows.",
    "bounded": "The same with `bounded(1000)`. The other systems have only one kind of read.",
    "rows": "An asynchronous worker looks up rows, and pushes their gradients (Adagrad).",
    "overlap": "The same, but the worker starts its next lookup before it waits for the push.",
    "dense": "An asynchronous worker pushes a gradient of 16 KiB, and receives the weights (SGD).",
}

Operation: TypeAlias = Callable[[np.ndarray, np.ndarray], Any]
"""Runs one operation with these keys and this gradient. A lookup returns its rows."""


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
        return f"dense:{self.clients}" if self.workload == "dense" else f"{self.workload}:{self.clients}:{self.keys}"

    @property
    def only_reads(self) -> bool:
        return self.workload in ("lookup", "bounded")


def initial_rows() -> np.ndarray:
    """Return rows that hold their own key, so that a reader can check them."""
    return np.arange(ROWS, dtype=np.float32).repeat(DIM).reshape(ROWS, DIM)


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
