"""Opens paramserver's clients for each workload. It also runs with the clients of earlier releases."""

from __future__ import annotations

from typing import Any

import numpy as np

import paramserver
from benchmarks.clients import plain_grpc
from benchmarks.clients.workload import (
    BOUND_MS,
    DIM,
    FIELD_ROWS,
    FIELDS,
    LARGE_ROWS,
    RATE,
    ROWS,
    SYNCHRONOUS,
    VALUES,
    Operation,
    Point,
    initial_rows,
)

FIELD_NAMES = [f"field{number}" for number in range(FIELDS)]


def _table(max_rows: int) -> Any:
    return paramserver.table(DIM, paramserver.adagrad(RATE), max_rows=max_rows)


def _zeros(count: int = VALUES) -> dict[str, np.ndarray]:
    return {"w": np.zeros(count, np.float32)}


def _of_fields(keys: np.ndarray) -> np.ndarray:
    """Map the keys into the range of a field's table, which they then fill to four fifths."""
    return keys // 5


class Clients:
    """The clients of one point in one process. `name` distinguishes its models from those of other points."""

    def __init__(self, client: paramserver.Client, servers: str, point: Point, name: str) -> None:
        self._client, self._servers, self._point, self._name = client, servers.split(","), point, name
        self._ranks = point.clients // point.models
        self._tables = {"t": _table(LARGE_ROWS if point.workload == "large" else 2 * ROWS)}
        for model in range(point.models if point.only_reads else 0):
            rows = {"t": (np.arange(ROWS), initial_rows())}
            client.model(f"readers-{model}", tables=self._tables, initial_rows=rows)

    def open(self, number: int) -> Operation:
        match self._point.workload:
            case "lookup" | "bounded" | "grpc":
                return self._reader(number)
            case "mixed" | "fields":
                return self._reader_of_workers_model(number)
            case "dense" | "block" | "blocks":
                return self._dense_worker(number)
            case "click":
                return self._click_worker(number)
            case "deepfm" | "recommender":
                from benchmarks.clients import deepfm

                return deepfm.worker(self._client, self._model_name(number), **self._place(number))
            case _:
                return self.table_worker(number)

    def _model_name(self, number: int) -> str:
        return f"{self._name}-{number // self._ranks}"

    def _place(self, number: int) -> dict[str, Any]:
        mode = paramserver.bsp() if self._point.workload in SYNCHRONOUS else paramserver.asp()
        return {"ranks": self._ranks, "rank": number % self._ranks, "mode": mode}

    def _click_model(self, number: int, **place: Any) -> paramserver.Model:
        tables, dense = {name: _table(FIELD_ROWS) for name in FIELD_NAMES}, {"optimizer": paramserver.adam(RATE)}
        return self._client.model(self._model_name(number), _zeros(), tables=tables, initial=_zeros(), **dense, **place)

    # --- readers

    def _reader(self, number: int) -> Operation:
        model = self._client.model(f"readers-{number // self._ranks}")
        if self._point.workload == "grpc":
            return plain_grpc.reader(model, self._servers[number % len(self._servers)])
        table = model.tables["t"]
        consistency = paramserver.bounded(BOUND_MS) if self._point.workload == "bounded" else None
        return lambda keys, _: table.lookup(keys, consistency=consistency)

    def _reader_of_workers_model(self, number: int) -> Operation:
        place = self._place(number) | {"rank": None}
        if self._point.workload == "fields":
            tables = self._click_model(number, **place).tables
            return lambda keys, _: tables.lookup(dict.fromkeys(FIELD_NAMES, _of_fields(keys)))
        table = self._client.model(self._model_name(number), tables=self._tables, **place).tables["t"]
        return lambda keys, _: table.lookup(keys)

    # --- workers

    def table_worker(self, number: int) -> Operation:
        model = self._client.model(self._model_name(number), tables=self._tables, **self._place(number))
        table, with_positions = model.tables["t"], self._point.workload == "placed"

        def update(keys: np.ndarray, gradients: np.ndarray) -> None:
            table.lookup(keys)
            position = {"position": model.step} if with_positions else {}
            model.push(rows={"t": (keys, gradients)}, **position).result()

        def update_with_overlap(keys: np.ndarray, gradients: np.ndarray) -> None:
            pushed = model.push(rows={"t": (keys, gradients)})
            table.lookup(keys)
            pushed.result()

        return update_with_overlap if self._point.workload == "overlap" else update

    def _dense_worker(self, number: int) -> Operation:
        zeros = _zeros(self._point.gradient_shape[0])
        optimizer = paramserver.sgd(RATE) if self._point.workload == "dense" else paramserver.adamw(RATE)
        name, place = self._model_name(number), self._place(number)
        model = self._client.model(name, zeros, optimizer=optimizer, initial=zeros, **place)
        return lambda _, gradient: model.push_pull({"w": gradient}).result()

    def _click_worker(self, number: int) -> Operation:
        model = self._click_model(number, **self._place(number))
        dense = {"w": np.random.default_rng(number).standard_normal(VALUES, np.float32)}

        def update(keys: np.ndarray, gradients: np.ndarray) -> None:
            keys = _of_fields(keys)
            model.tables.lookup(dict.fromkeys(FIELD_NAMES, keys))
            model.push_pull(dense, rows=dict.fromkeys(FIELD_NAMES, (keys, gradients))).result()

        return update
