"""Measure how long workers stall when a data group's leader is repeatedly killed with kill -9.

    python -m benchmarks.failover --kills 200 --out failover.json

Three servers run on loopback with fsync, and two workers train on the digits dataset through the public API. Each
repetition kills the leader of a data group that holds part of the model. Training continues, and the server restarts
and catches up before the next kill.

The stall (F1 stall) is the longest time between two consecutive completed steps of a worker around the fault, minus
that worker's median step time. `--links` routes traffic between servers through the fault injection proxy with no
faults enabled, to measure the proxy's overhead.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from pathlib import Path
from typing import Any

if __package__ in (None, ""):  # run as a file
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.common import machine, results
from paramserver.admin import status
from paramserver.cli.protocol import PROTOCOLS
from paramserver.lab import records
from paramserver.lab.cluster import Cluster, ServerOptions, WorkerOptions
from paramserver.lab.final import find_model
from paramserver.processes.errors import ProcessError

MODEL = "digits"
STEPS_BETWEEN = 10
"""The number of steps that every worker completes before a kill, while the server is down, and after it restarts."""
TIMEOUT_S = 60.0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", default=10, type=int)
    parser.add_argument("--workers", default=2, type=int)
    parser.add_argument("--links", action="store_true", help="use the fault injection proxy, without faults")
    parser.add_argument("--protocol", default="raft", choices=PROTOCOLS)
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args()
    kills, median_step_ms, steps_per_s = measure(
        options.kills, options.workers, links=options.links, protocol=options.protocol
    )
    stalls = [kill["stall_ms"] for kill in kills]
    results.write(
        {
            "benchmark": "failover",
            "command": machine.command("failover"),
            "machine": machine.machine(),
            "versions": machine.versions(),
            "workers": options.workers,
            "replicas": 3,
            "durability": "fsync",
            "protocol": options.protocol,
            "links": options.links,
            "median_stall_ms": round(statistics.median(stalls), 1),
            "worst_stall_ms": max(stalls),
            "worst_to_median": round(max(stalls) / statistics.median(stalls), 2),
            "median_step_ms": round(median_step_ms, 2),
            "steps_per_s": round(steps_per_s, 1),
            "kills": kills,
        },
        options.out,
    )


def measure(
    kills: int, workers: int, *, links: bool = False, protocol: str = "raft"
) -> tuple[list[dict[str, Any]], float, float]:
    """Return one row per kill, the median step time in milliseconds, and the steps per second."""
    faults: list[tuple[int, int, float, float, float]] = []
    with Cluster(links=links, options=ServerOptions(flags=("--protocol", protocol))) as cluster:
        cluster.start_workers(
            WorkerOptions(rank=rank, ranks=workers, steps=1_000_000, model_name=MODEL, device="numpy")
            for rank in range(workers)
        )
        progress = Progress(cluster)
        progress.advance(STEPS_BETWEEN)
        for number in range(kills):
            group, node = victim(cluster, number)
            killed_s = cluster.kill(node)
            exited_s = time.monotonic()
            progress.advance(STEPS_BETWEEN)
            faults.append((group, node, killed_s, exited_s, time.monotonic()))
            cluster.start_server(node)
            cluster.wait_for(lambda node=node: caught_up(cluster, node), f"node {node} to catch up", TIMEOUT_S, 0.05)
            progress.advance(STEPS_BETWEEN)
        worker_records = [records.read(worker.record, rank) for rank, worker in cluster.workers.items()]
    result = [
        {
            "group": group,
            "node": node,
            "stall_ms": round(records.stall_ms(worker_records, killed_s, back_s), 1),
            # A killed server's connections stay open until its last thread returns from the kernel, as from an fsync.
            "exit_ms": round((exited_s - killed_s) * 1000, 1),
        }
        for group, node, killed_s, exited_s, back_s in faults
    ]
    return result, records.median_step_s(worker_records) * 1000, records.steps_per_s(worker_records)


def victim(cluster: Cluster, number: int) -> tuple[int, int]:
    """Return the group and its leader for kill `number`, cycling through the groups that store the model."""
    model = find_model(cluster.statuses(), MODEL)
    groups = sorted({shard.group for shard in model.shards if shard.blocks})
    group = groups[number % len(groups)]
    return group, cluster.leader_of(group)


def caught_up(cluster: Cluster, node: int) -> bool:
    """Return whether the node has applied nearly all committed entries in each of its groups."""
    statuses = cluster.statuses()
    node_status = next((one for one in status.reached(statuses) if one.node == node), None)
    if node_status is None or len(status.leaders(statuses)) < len({state.group for state in node_status.groups}):
        return False
    for state in node_status.groups:
        leader = status.leader_of(statuses, state.group)
        leader_state = leader.group(state.group) if leader is not None else None
        if leader_state is None or state.applied_index + 20 < leader_state.commit_index:
            return False
    return True


class Progress:
    """Follows the workers' records. It reads only new lines, so that it takes no CPU time from the failover."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._tails = {rank: records.Tail(worker.record) for rank, worker in cluster.workers.items()}
        self._steps = dict.fromkeys(self._tails, 0)

    def advance(self, steps: int) -> None:
        """Wait until every worker has completed that many more steps."""
        goal = self._completed() + steps
        self._cluster.wait_for(lambda: self._completed() >= goal, f"step {goal}", TIMEOUT_S, 0.02)

    def _completed(self) -> int:
        for rank, worker in self._cluster.workers.items():
            if not worker.running:
                raise ProcessError(f"{worker.name} exited with {worker.code}", worker.last_words())
            self._steps[rank] += sum(isinstance(event, records.Step) for event in self._tails[rank].read())
        return min(self._steps.values())


if __name__ == "__main__":
    main()
