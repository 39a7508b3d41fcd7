"""Opens paramserver's clients for each workload. It also runs with the clients of earlier releases."""

from __future__ import annotations

from typing import Any

import numpy as np

import paramserver
from benchmarks.clients import plain_grpc
from benchmarks.clients.workload import (
    BOUND_MS,
    FIELD_ROWS,
    FIELDS,
    LARGE_ROWS,
    RATE,
    SYNCHRONOUS,
    VALUES,
    Operation,
    Point,
)
from paramserver.lab.bench import workloads
from paramserver.lab.bench.workloads import TABLE, TENSOR

FIELD_NAMES = [f"field{number}" for number in range(FIELDS)]


def _zeros() -> dict[str, np.ndarray]:
    return {TENSOR: np.zeros(VALUES, np.float32)}


def _of_fields(keys: np.ndarray) -> np.ndarray:
    """Map the keys into the range of a field's table, which they then fill to four fifths."""
    return keys // 5


class Clients:
    """The clients of one point in one process. `name` distinguishes its models from those of other points."""

    def __init__(self, client: paramserver.Client, servers: str, point: Point, name: str) -> None:
        self._client, self._servers, self._point, self._name = client, servers.split(","), point, name
        self._ranks = point.clients // point.models
        for model in range(point.models if point.only_reads else 0):
            workloads.filled_model(client, f"readers-{model}")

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
        tables = {name: workloads.table(FIELD_ROWS) for name in FIELD_NAMES}
        dense = {"optimizer": paramserver.adam(RATE)}
        return self._client.model(self._model_name(number), _zeros(), tables=tables, initial=_zeros(), **dense, **place)

    # --- readers

    def _reader(self, number: int) -> Operation:
        model = self._client.model(f"readers-{number // self._ranks}")
        if self._point.workload == "grpc":
            return plain_grpc.reader(model, self._servers[number % len(self._servers)])
        return workloads.lookup(model, paramserver.bounded(BOUND_MS) if self._point.workload == "bounded" else None)

    def _reader_of_workers_model(self, number: int) -> Operation:
        place = self._place(number) | {"rank": None}
        if self._point.workload == "fields":
            tables = self._click_model(number, **place).tables
            return lambda keys, _: tables.lookup(dict.fromkeys(FIELD_NAMES, _of_fields(keys)))
        return workloads.lookup(workloads.table_model(self._client, self._model_name(number), **place))

    # --- workers

    def table_worker(self, number: int) -> Operation:
        max_rows = LARGE_ROWS if self._point.workload == "large" else workloads.MAX_ROWS
        model = workloads.table_model(self._client, self._model_name(number), max_rows, **self._place(number))
        table = model.tables[TABLE]

        def update_with_position(keys: np.ndarray, gradients: np.ndarray) -> None:
            table.lookup(keys)
            model.push(rows={TABLE: (keys, gradients)}, position=model.step).result()

        def update_with_overlap(keys: np.ndarray, gradients: np.ndarray) -> None:
            pushed = model.push(rows={TABLE: (keys, gradients)})
            table.lookup(keys)
            pushed.result()

        variants = {"placed": update_with_position, "overlap": update_with_overlap}
        return variants.get(self._point.workload, workloads.update(model))

    def _dense_worker(self, number: int) -> Operation:
        name, place = self._model_name(number), self._place(number)
        if self._point.workload == "dense":
            model = self._client.model(name, _zeros(), optimizer=paramserver.sgd(RATE), initial=_zeros(), **place)
        else:
            model = workloads.dense_model(self._client, name, self._point.gradient_shape[0], **place)
        return workloads.dense_step(model)

    def _click_worker(self, number: int) -> Operation:
        model = self._click_model(number, **self._place(number))
        dense = {TENSOR: np.random.default_rng(number).standard_normal(VALUES, np.float32)}

        def update(keys: np.ndarray, gradients: np.ndarray) -> None:
            keys = _of_fields(keys)
            model.tables.lookup(dict.fromkeys(FIELD_NAMES, keys))
            model.push_pull(dense, rows=dict.fromkeys(FIELD_NAMES, (keys, gradients))).result()

        return update
