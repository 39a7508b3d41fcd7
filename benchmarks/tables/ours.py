"""A worker of ours, which uses only the public API."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

import paramserver
from benchmarks.tables import workload

MODEL = "clicks"
TIMEOUT_S = 600.0
_FILL_ROWS = 1 << 18


class Ours:
    """With `rows`, the table starts with a row for each of that many ids."""

    name, mode = MODEL, paramserver.bsp()

    def __init__(self, rank: int, workers: int, servers: str, optimizer: str = "adagrad", rows: int = 0) -> None:
        def filling() -> Iterator[tuple[np.ndarray, np.ndarray]]:
            values = workload.initial(np.arange(_FILL_ROWS))
            for start in range(0, rows, _FILL_ROWS):
                yield np.arange(start, min(rows, start + _FILL_ROWS)), values[: rows - start]

        self.client = paramserver.connect(servers, timeout=TIMEOUT_S)
        self._model = self.client.model(
            self.name,
            mode=self.mode,
            tables={workload.TABLE: workload.table(optimizer, rows or workload.IDS)},
            initial_rows={workload.TABLE: filling} if rows else None,
            ranks=workers,
            rank=rank,
        )

    def step(self, ids: np.ndarray, gradient: np.ndarray) -> np.ndarray:
        rows = self._model.tables[workload.TABLE].lookup(ids)
        self._model.push_pull({}, rows={workload.TABLE: (ids, gradient)}).result()
        return rows


class Asynchronous(Ours):
    name, mode = f"{MODEL} asp", paramserver.asp()
