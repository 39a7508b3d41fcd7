"""Defines the models and operations that `paramserver bench` and `benchmarks/clients` both measure.

The benchmarks also run this module with the clients of earlier releases, and import it where gRPC is not installed. It
must therefore use only public names of `paramserver`, and only inside functions.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

import paramserver

if TYPE_CHECKING:
    from paramserver.numerics.tables.spec import TableSpec

ROWS, DIM = 100_000, 16
"""Clients draw their keys from this many rows, each with `DIM` values."""
MAX_ROWS = 2 * ROWS
TABLE, TENSOR = "t", "w"
RATE = 0.01

Operation: TypeAlias = Callable[[np.ndarray, np.ndarray], Any]
"""Runs one operation with these keys and this gradient. A lookup returns its rows."""


def table(max_rows: int = MAX_ROWS) -> TableSpec:
    """Return the spec of the embedding table."""
    return paramserver.table(DIM, paramserver.adagrad(RATE), max_rows=max_rows)


def initial_rows() -> np.ndarray:
    """Return rows that hold their own key, so that a reader can check them."""
    return np.arange(ROWS, dtype=np.float32).repeat(DIM).reshape(ROWS, DIM)


def filled_model(client: paramserver.Client, name: str) -> paramserver.Model:
    """Create or open a model whose table holds `initial_rows`."""
    return client.model(name, tables={TABLE: table()}, initial_rows={TABLE: (np.arange(ROWS), initial_rows())})


def table_model(client: paramserver.Client, name: str, max_rows: int = MAX_ROWS, **place: Any) -> paramserver.Model:
    """Create or open a model with an empty table. `place` has the mode, the number of ranks and any rank."""
    return client.model(name, tables={TABLE: table(max_rows)}, **place)


def dense_model(client: paramserver.Client, name: str, parameters: int, **place: Any) -> paramserver.Model:
    """Create or open a model with one tensor, which AdamW trains. `place` is as in `table_model`."""
    zeros = {TENSOR: np.zeros(parameters, np.float32)}
    return client.model(name, zeros, optimizer=paramserver.adamw(RATE), initial=zeros, **place)


def lookup(model: paramserver.Model, consistency: Any = None) -> Operation:
    """Return an operation that reads the rows of its keys."""
    rows = model.tables[TABLE]
    return lambda keys, _: rows.lookup(keys, consistency=consistency)


def update(model: paramserver.Model) -> Operation:
    """Return an operation that reads the rows of its keys, pushes their gradients, and waits for the result."""
    rows = model.tables[TABLE]

    def operation(keys: np.ndarray, gradients: np.ndarray) -> None:
        rows.lookup(keys)
        model.push(rows={TABLE: (keys, gradients)}).result()

    return operation


def dense_step(model: paramserver.Model) -> Operation:
    """Return an operation that pushes a dense gradient, and receives the new weights."""
    return lambda _, gradient: model.push_pull({TENSOR: gradient}).result()
