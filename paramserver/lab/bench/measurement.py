"""Creates the model of one load, measures its operations, and checks their counts (F7 bench-owns-its-model)."""

from __future__ import annotations

import time
from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

import paramserver
from paramserver.lab.bench import workloads
from paramserver.lab.bench.clients import Assignment, Order
from paramserver.lab.bench.load import DENSE, LOOKUPS, UPDATES, Load
from paramserver.lab.bench.processes import ClientProcesses

WARM_UP_S = 1.0
STEPS_ORDER_S = 1.0
"""An order for synchronous workers has as many steps as should take this long."""


@dataclass
class Tally:
    """The operations that the clients have reported, and the time that has passed since they began."""

    durations_s: array[float] = field(default_factory=lambda: array("f"))
    wrong: int = 0
    elapsed_s: float = 0.0

    @property
    def operations(self) -> int:
        return len(self.durations_s)


class Result(NamedTuple):
    """The figures of one measurement, without its warm-up. `problem` is empty unless the counts are wrong."""

    operations: int
    seconds: float
    per_s: float
    median_ms: float
    p99_ms: float
    worst_ms: float
    problem: str


def measure(
    client: paramserver.Client,
    servers: Sequence[str],
    name: str,
    load: Load,
    seconds: float,
    *,
    check: Callable[[], None],
    progress: Callable[[Tally], None],
) -> Result:
    """Create the model `name`, and measure the load on it. The caller must delete the model, also after an error.

    Args:
        client: Creates the model and reads its counts. Its timeout also applies to each operation.
        servers: The addresses for the client processes.
        name: A name that no model has.
        load: The workload and its clients.
        seconds: How long to measure after the warm-up.
        check: Called often. It can raise an exception to end the measurement.
        progress: Called several times per second after the warm-up.

    Raises:
        ParameterServerError: A call to the servers failed.
        ProcessError: A client process exited.
    """
    shares = [range(first, load.clients, load.processes) for first in range(load.processes)]
    with _create(client, name, load) as model, ClientProcesses(check) as processes:
        processes.start([Assignment(servers, client.timeout, name, load, numbers) for numbers in shares])
        warm_up = _run(processes, load, min(WARM_UP_S, seconds), lambda _: None)
        tally = _run(processes, load, seconds, progress)
        processes.finish()
        problem = _problem(model, load, warm_up.operations + tally.operations, warm_up.wrong + tally.wrong)
    median_ms, p99_ms, worst_ms = (1e3 * np.percentile(tally.durations_s, (50, 99, 100))).tolist()
    per_s = tally.operations / tally.elapsed_s
    return Result(tally.operations, tally.elapsed_s, per_s, median_ms, p99_ms, worst_ms, problem)


def _create(client: paramserver.Client, name: str, load: Load) -> paramserver.Model:
    if load.workload == LOOKUPS:
        return workloads.filled_model(client, name)
    if load.workload == UPDATES:
        return workloads.table_model(client, name, mode=paramserver.asp(), ranks=load.clients)
    return workloads.dense_model(client, name, load.parameters, mode=paramserver.bsp(), ranks=load.clients)


def _run(processes: ClientProcesses, load: Load, seconds: float, progress: Callable[[Tally], None]) -> Tally:
    tally, began_s = Tally(), time.perf_counter()
    while tally.elapsed_s < seconds:
        for report in processes.run(_next_order(load, tally, seconds - tally.elapsed_s)):
            tally.durations_s.extend(report.durations_s)
            tally.wrong += report.wrong
            tally.elapsed_s = time.perf_counter() - began_s
            progress(tally)
    return tally


def _next_order(load: Load, tally: Tally, remaining_s: float) -> Order:
    """Synchronous workers must all take the same number of steps, so a time limit cannot stop them."""
    if load.workload != DENSE:
        return Order(seconds=remaining_s)
    steps_per_s = tally.operations / load.clients / tally.elapsed_s if tally.operations else 0
    return Order(operations=max(1, round(steps_per_s * min(STEPS_ORDER_S, remaining_s))))


def _problem(model: paramserver.Model, load: Load, operations: int, wrong: int) -> str:
    """Compare the clients' counts with the model, and describe any difference."""
    if load.workload == LOOKUPS:
        return f"{wrong:,} of {operations:,} lookups returned a wrong row" if wrong else ""
    unit, acknowledged = ("steps", operations // load.clients) if load.workload == DENSE else ("pushes", operations)
    applied = model.totals().pushes
    if applied == acknowledged:
        return ""
    return f"the workers completed {acknowledged:,} {unit}, but the servers count {applied:,}"
