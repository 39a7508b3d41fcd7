"""A full table with one worker: memory, step time, and the cost of snapshots, a checkpoint and a wiped replica."""

from __future__ import annotations

import contextlib
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from benchmarks.recovery import timed_command
from benchmarks.tables.ours import MODEL
from benchmarks.tables.process import Process
from paramserver.admin import status
from paramserver.lab import usage
from paramserver.lab.cluster import Cluster

PHASE_S_MAX = 180.0
WIPED = 3
CAUGHT_UP_ENTRIES = 8
"""The nodes are asked one after another while training continues, so their indexes are rarely equal."""
_STEPS = 20
"""Between two looks at the servers."""


class Filled:
    """Three servers and a worker, after loading `rows` rows and some steps."""

    def __init__(self, stack: contextlib.ExitStack, optimizer: str, rows: int) -> None:
        self.cluster = cluster = stack.enter_context(Cluster())
        self._rows, self._empty_bytes = rows, self._resident_bytes()
        began_s = time.monotonic()
        worker = Process(sys.executable, "ours:Ours", 0, 1, cluster.endpoints, optimizer, rows, ids=rows)
        self.worker = stack.enter_context(contextlib.closing(worker))
        worker.steps(1)
        self.load_s = round(time.monotonic() - began_s, 1)
        worker.steps(_STEPS)
        self.settle()

    def _resident_bytes(self) -> float:
        return statistics.mean(usage.resident_bytes(server.pid) for server in self.cluster.servers.values())

    def bytes_per_row(self) -> float:
        """The growth of a server since it was empty, including its buffers and caches."""
        return round((self._resident_bytes() - self._empty_bytes) / self._rows, 1)

    def settle(self) -> None:
        """Wait until the servers have finished their snapshots."""

        def idle() -> bool:
            pids = [server.pid for server in self.cluster.servers.values()]
            before_s = usage.cpu_s(pids)
            time.sleep(0.5)
            return usage.cpu_s(pids) - before_s < 0.12

        self.cluster.wait_for(idle, "idle servers", PHASE_S_MAX)

    def replicas(self) -> Iterator[tuple[int, Any]]:
        for node in status.reached(self.cluster.statuses()):
            yield from ((node.node, group) for group in node.groups if group.group)

    def train_until(self, done: Callable[[], bool], what: str) -> dict[str, Any]:
        began_s, seconds = time.monotonic(), self.worker.steps(_STEPS)
        while not done():
            if time.monotonic() - began_s > PHASE_S_MAX:
                raise SystemExit(f"no {what} within {PHASE_S_MAX:g} s")
            seconds += self.worker.steps(_STEPS)
        seconds.sort()
        times = {"median": statistics.median(seconds), "p99": seconds[len(seconds) * 99 // 100], "longest": seconds[-1]}
        found = {f"{name}_ms": round(1000 * value, 1) for name, value in times.items()}
        return {"seconds": round(time.monotonic() - began_s, 1), "steps": len(seconds), **found}

    def snapshots(self) -> dict[str, Any]:
        """Train until every replica has written a snapshot."""
        before = {(node, group.group): group.applied_index for node, group in self.replicas()}

        def written() -> bool:
            return all(group.snapshot_index > before[node, group.group] for node, group in self.replicas())

        return self.train_until(written, "snapshot of every replica")

    def checkpoint(self) -> dict[str, Any]:
        path = self.cluster.folder / "saved.safetensors"
        with ThreadPoolExecutor(1) as thread:
            saving = thread.submit(timed_command, self.cluster, "model", "save", MODEL, str(path))
            found = self.train_until(saving.done, "checkpoint")
        saving.result()
        found["file_mb"] = round(path.stat().st_size / 1e6)
        path.unlink()
        return found

    def wiped_replica(self) -> dict[str, Any]:
        """Replace a node by an empty one, and train until it votes in every group and has applied their logs."""
        groups = {group.group for _, group in self.replicas()}
        self.cluster.kill(WIPED)
        address = self.cluster.join(WIPED)

        def caught_up() -> bool:
            replicas = list(self.replicas())
            applied = {group.group: group.applied_index for node, group in replicas if node == WIPED}
            behind = (group.applied_index - applied.get(group.group, 0) for _, group in replicas)
            return replacing.done() and applied.keys() == groups and max(behind) <= CAUGHT_UP_ENTRIES

        with ThreadPoolExecutor(1) as thread:
            replacing = thread.submit(timed_command, self.cluster, "node", "replace", str(WIPED), f"{WIPED}={address}")
            found = self.train_until(caught_up, "complete replica")
        replacing.result()
        return found


def measure(rows: int, turns: int, steps: int, phases: list[str]) -> Iterator[dict[str, Any]]:
    """Yield the figures so far after each phase."""
    found: dict[str, Any] = {}
    with contextlib.ExitStack() as stack:
        large = Filled(stack, "adagrad", rows)
        found["load_s"] = large.load_s
        if "size" in phases:
            with contextlib.ExitStack() as inner:
                both = {"small_step_ms": Filled(inner, "adagrad", rows // 10), "large_step_ms": large}
                for _ in range(turns):
                    for name, one in both.items():
                        found.setdefault(name, []).append(round(1000 * statistics.median(one.worker.steps(steps)), 1))
                        one.settle()
            found["adagrad_bytes_per_row"] = large.bytes_per_row()
            yield found
        for phase in ("snapshots", "checkpoint", "wiped_replica"):
            if phase in phases:
                found[phase] = getattr(large, phase)()
                yield found
                large.settle()


def rowwise_memory(rows: int) -> dict[str, Any]:
    with contextlib.ExitStack() as stack:
        return {"rowwise_adagrad_bytes_per_row": Filled(stack, "rowwise_adagrad", rows).bytes_per_row()}
