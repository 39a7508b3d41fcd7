"""Runs one of the readers of `--readers`, which has a short timeout as in an online service, and records its calls.

The reader looks up the rows of the asynchronous workload (see `asynchronous`), and sometimes pulls the counting model.
Both only ever grow, so a smaller value is a read that went back. All readers append to one record, once per BIN_S.

Each reader has its own process. Many clients in one process would delay each other by more than their timeout.
"""

from __future__ import annotations

import argparse
import itertools
import time
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import paramserver
from paramserver.errors import ParameterServerError
from paramserver.lab.chaos import asynchronous, counting
from paramserver.lab.chaos.lines import Lines, LineTail
from paramserver.lab.chaos.observed import ASYNCHRONOUS, PULLS
from paramserver.lab.chaos.reader import CONNECT_S, existing

CONSISTENCIES: Mapping[str, Mapping[str, Any]] = {
    "default": {},
    "bounded": {"consistency": paramserver.bounded(1000)},
    "stale": {"consistency": paramserver.ALLOW_STALE},
    "any": {"min_version": 0},
}
"""The readers take these options in turn."""
BIN_S = 0.1
LOOKUPS_PER_PULL = 19


class Call(NamedTuple):
    """One read. `steps` is the number of pushes of the slowest worker in a lookup's rows, and None for other calls."""

    is_pull: bool
    begun_s: float
    ended_s: float
    error: str = ""
    steps: int | None = None
    went_back: bool = False


class Acknowledgements:
    """When each step of the asynchronous workload had been acknowledged to all its workers."""

    def __init__(self, record: Path) -> None:
        self._tail = LineTail(record)
        self._steps: list[int] = []
        self._times: list[float] = []

    def update(self) -> None:
        for line in self._tail.read():
            # A restarted process records its latest step again.
            if line["event"] == "step" and (not self._steps or line["step"] > self._steps[-1]):
                self._steps.append(line["step"])
                self._times.append(line["time"])

    def staleness_s(self, call: Call) -> float:
        """Return for how long a step that the rows lack had been acknowledged when the lookup began."""
        lacking = len(self._steps) if call.steps is None else bisect_left(self._steps, call.steps)
        return max(0.0, call.begun_s - self._times[lacking]) if lacking < len(self._steps) else 0.0


class Reader:
    def __init__(self, table: paramserver.Table, dense: paramserver.Model, **options: Any) -> None:
        self._table, self._dense, self._options = table, dense, options
        self._highest: dict[Callable[[], Any], Any] = {}

    def calls(self) -> Iterator[Call]:
        for read in itertools.cycle([self._look_up] * LOOKUPS_PER_PULL + [self._pull]):
            is_pull, begun_s = read == self._pull, time.monotonic()
            try:
                counts = read()
            except ParameterServerError as error:
                yield Call(is_pull, begun_s, time.monotonic(), type(error).__name__)
                continue
            ended_s, highest = time.monotonic(), self._highest.get(read, counts)
            self._highest[read] = np.maximum(highest, counts)
            steps = None if is_pull else int(counts.min())
            yield Call(is_pull, begun_s, ended_s, steps=steps, went_back=bool((counts < highest).any()))

    def _look_up(self) -> Any:
        """Return each worker's number of pushes in each row."""
        return self._table.lookup(asynchronous.KEYS, **self._options)[:, 0::2]

    def _pull(self) -> Any:
        return self._dense.pull(**self._options)["counts"]


def summary(calls: list[Call], acknowledged: Acknowledgements) -> dict[str, Any]:
    """Return the fields of the record's line for these calls."""
    return {
        "calls": len(calls),
        "errors": [call.error for call in calls if call.error],
        "latency_ms": 1000 * max(call.ended_s - call.begun_s for call in calls),
        "staleness_ms": 1000 * max(map(acknowledged.staleness_s, calls)),
        "went_back": sum(call.went_back for call in calls),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--servers", required=True)
    parser.add_argument("--record", type=Path, required=True)
    parser.add_argument("--pushed", type=Path, required=True, help="record of the asynchronous workload")
    parser.add_argument("--number", type=int, required=True)
    parser.add_argument("--timeout-ms", type=float, required=True)
    parser.add_argument("--pace-ms", type=float, required=True)
    options = parser.parse_args()
    consistency = list(CONSISTENCIES)[options.number % len(CONSISTENCIES)]
    lines, acknowledged, calls = Lines(options.record), Acknowledgements(options.pushed), []
    with paramserver.connect(options.servers, timeout=CONNECT_S) as client:
        table, dense = existing(client, ASYNCHRONOUS).tables[asynchronous.TABLE], existing(client, counting.MODEL)
        for call in Reader(table, dense, timeout=options.timeout_ms / 1000, **CONSISTENCIES[consistency]).calls():
            calls.append(call)
            time.sleep(options.pace_ms / 1000)
            if time.monotonic() - calls[0].begun_s >= BIN_S:
                acknowledged.update()
                for is_pull, group in itertools.groupby(calls, key=lambda one: one.is_pull):
                    some, reads = list(group), PULLS if is_pull else consistency
                    fields = summary(some, acknowledged)
                    lines.write("calls", some[-1].ended_s, reader=options.number, reads=reads, **fields)
                calls.clear()


if __name__ == "__main__":
    main()
