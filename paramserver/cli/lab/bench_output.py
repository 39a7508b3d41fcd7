"""Prints the progress and the results of `paramserver bench`."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from paramserver.cli.text import listing
from paramserver.common.listing import counted

if TYPE_CHECKING:
    from paramserver.lab.bench.load import Load
    from paramserver.lab.bench.measurement import Result, Tally
    from paramserver.lab.bench.prediction import Setup

HEAD = ("workload", "per second", "predicted", "median ms", "99% ms", "worst ms", "operations", "check")


class Row(NamedTuple):
    """One workload's load, its result, and the prediction of `plan`."""

    load: Load
    result: Result
    predicted_per_s: float


def note(text: str, end: str = "\n") -> None:
    """Print to standard error at once."""
    print(text, end=end, file=sys.stderr, flush=True)


def described(load: Load) -> str:
    """Return the clients of a load, and the size of their operations."""
    size = counted(load.keys, "key") if load.keys else counted(load.parameters, "parameter")
    processes = "1 process" if load.processes == 1 else f"{load.processes} processes"
    return f"{counted(load.clients, 'client' if load.keys else 'rank')} in {processes}, {size}"


def note_result(result: Result) -> None:
    """Report a finished workload at once, because a later one may fail or be interrupted."""
    times = f"median {_figure(result.median_ms)} ms, 99% {_figure(result.p99_ms)} ms"
    note(f"  {result.problem or f'{_figure(result.per_s)} per second, {times}'}")


class Progress:
    """Shows the number of operations once per second. On a terminal, each line replaces the previous one."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._shown_s = 0
        self._in_place = sys.stderr.isatty()

    def show(self, tally: Tally) -> None:
        """Print a line if another second has passed."""
        if int(tally.elapsed_s) == self._shown_s:
            return
        self._shown_s = int(tally.elapsed_s)
        line = f"  {self._shown_s} of {self._seconds:g} s: {counted(tally.operations, 'operation')}"
        if self._in_place:
            note(f"\r{line:<50}", end="")
        else:
            note(line)

    def close(self) -> None:
        """End the line on a terminal."""
        if self._in_place and self._shown_s:
            note("")


def _figure(value: float) -> str:
    """Format a rate or a time with at least three significant digits."""
    return f"{value:,.0f}" if value >= 100 else f"{value:#.3g}".rstrip(".")


def print_table(rows: Sequence[Row], setup: Setup) -> None:
    """Print one line per workload, and the flags with which `plan` made its predictions."""
    cells = []
    for load, result, predicted_per_s in rows:
        figures = (result.per_s, predicted_per_s, result.median_ms, result.p99_ms, result.worst_ms)
        verdict = "FAILED" if result.problem else "passed"
        cells.append((load.workload, *map(_figure, figures), f"{result.operations:,}", verdict))
    assumed = [f"--{name.replace('_', '-')} {value:g}" for name, value in setup._asdict().items() if value]
    print(*listing(HEAD, cells), "", f"predicted by: paramserver plan {' '.join(assumed)}", sep="\n")
    if setup.cores is None:
        print("this assumes enough cores; describe your machines with --cores, --disk-mb-per-s and --link-gbit")


def print_json(rows: Sequence[Row], setup: Setup) -> None:
    """Print the same as `print_table`, as one JSON object."""
    results = [{**row.load._asdict(), **row.result._asdict(), "predicted_per_s": row.predicted_per_s} for row in rows]
    passed = not any(row.result.problem for row in rows)
    print(json.dumps({"passed": passed, "workloads": results, "plan": setup._asdict()}))
