"""Rows per second of each system. All are running, and take turns."""

from __future__ import annotations

import contextlib
import math
import os
import signal
import statistics
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from benchmarks.peers import redis
from benchmarks.peers.environment import interpreter
from benchmarks.tables.process import SERVER, Process
from benchmarks.tables.workload import BATCH
from paramserver.lab import usage
from paramserver.lab.cluster import Cluster
from paramserver.processes.ports import ReservedPorts

OURS = "ours"
CLASSES = {
    OURS: "ours:Ours",
    "rpc": "torch_rpc:Documented",
    "rpc_by_hand": "torch_rpc:ByHand",
    "redis": "redis_rows:Redis",
}
ASP = "ours_asp"
"""A further system, for `benchmarks.modes`."""
WARM_STEPS = 10
_IDLE_S = 0.1


@dataclass
class _System:
    workers: list[Process]
    servers: list[int]
    peer: bool
    rates: list[float] = field(default_factory=list)
    cpu: list[float] = field(default_factory=list)
    check: float = 0.0

    def _all(self, word: str, steps: int) -> list[Any]:
        for worker in self.workers:
            worker.order(word, steps)
        return [worker.response() for worker in self.workers]

    def _signal(self, pids: list[int], number: int) -> None:
        """An idle torch RPC process polls with a whole core, so peers are paused between their turns."""
        for pid in pids if self.peer else ():
            os.kill(pid, number)

    def turn(self, steps: int) -> tuple[float, float]:
        """Millions of rows per second, and CPU seconds per million rows."""
        pids = [*self.servers, *(worker.pid for worker in self.workers)]
        self._signal(pids, signal.SIGCONT)
        self._all("draw", steps)
        cpu_s, began_s = usage.cpu_s(pids), time.perf_counter()
        self.check = self._all("run", steps)[0]["check"]
        seconds, millions = time.perf_counter() - began_s, len(self.workers) * steps * BATCH / 1e6
        self._signal(pids, signal.SIGSTOP)
        # Work that our servers finish later, such as a snapshot, counts as their CPU time and slows no other system.
        for _ in range(0 if self.peer else 30):
            before_s = usage.cpu_s(pids)
            time.sleep(_IDLE_S)
            if usage.cpu_s(pids) - before_s < 0.3 * _IDLE_S:
                break
        return millions / seconds, (usage.cpu_s(pids) - cpu_s) / millions


def measure(names: Sequence[str], workers: int, turns: int, steps: int) -> dict[str, Any]:
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(Cluster())
        systems = {}
        for name in names:
            systems[name] = _started(name, workers, cluster, stack)
            systems[name].turn(WARM_STEPS)
        for _ in range(turns):
            for system in systems.values():
                rate, cpu = system.turn(steps)
                system.rates.append(round(rate, 3))
                system.cpu.append(cpu)
    checks = {name: system.check for name, system in systems.items()}
    if workers == 1 and not math.isclose(min(checks.values()), max(checks.values()), rel_tol=1e-3):
        raise SystemExit(f"the systems computed different rows: {checks}")
    return {
        name: {"million_rows_per_s": system.rates, "cpu_s_per_million_rows": round(statistics.median(system.cpu), 2)}
        for name, system in systems.items()
    }


def _started(name: str, workers: int, cluster: Cluster, stack: contextlib.ExitStack) -> _System:
    ours, kind = name in (OURS, ASP), "ours:Asynchronous" if name == ASP else CLASSES[name]
    python = sys.executable if ours else interpreter("hiredis" if name == "redis" else "torch")

    def process(rank: int, address: str) -> Process:
        return stack.enter_context(contextlib.closing(Process(python, kind, rank, workers, address)))

    if ours:
        address, servers = cluster.endpoints, [server.pid for server in cluster.servers.values()]
    elif name == "redis":
        ports = stack.enter_context(contextlib.closing(ReservedPorts(1)))
        started = redis.start(ports.numbers, redis.IN_MEMORY, cluster.folder, cluster.start_child, cluster.wait_for)
        address, servers = str(ports.numbers[0]), [server.pid for server in started.values()]
    else:
        address = str(cluster.folder / f"{name}.meeting")
        servers = [process(SERVER, address).pid]
    return _System([process(rank, address) for rank in range(workers)], servers, not ours)
