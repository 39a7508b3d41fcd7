"""Recovery after killing all servers, backup and restore, for one large model with Adam.

    python -m benchmarks.recovery --out recovery.json

Three servers with default settings and one worker run on this machine. A recovery runs from restarting the servers
with a cold page cache until the worker has pulled the model. The backup is written to the same disk during training.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np

import paramserver
from benchmarks.common import machine, results
from paramserver.lab import usage
from paramserver.lab.cluster import Cluster

TIMEOUT_S = 600.0
READ_BYTES = 4 << 20


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model-mb", default=500, type=int, help="size of the weights [500]")
    parser.add_argument("--kills", default=2, type=int, help="how often all servers are killed [2]")
    parser.add_argument("--steps", default=3, type=int, help="training steps before each kill [3]")
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args()
    began_s = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="paramserver-backup-") as directory:
        result = measure(options.model_mb, options.kills, options.steps, Path(directory))
    results.write(
        {
            "benchmark": "recovery",
            "command": machine.command("recovery"),
            "machine": machine.machine(),
            "versions": machine.versions(),
            "replicas": 3,
            "durability": "fsync",
            "model_mb": options.model_mb,
            "ratios": {
                "recovery_to_read": round(statistics.median(k["recovery_s"] / k["read_s"] for k in result["kills"]), 2),
                "longest_step_during_backup_to_median": round(result["backup_step_s_max"] / result["step_s"], 2),
            },
            **result,
            "wall_s": round(time.monotonic() - began_s),
        },
        options.out,
    )


def measure(model_mb: int, kills: int, steps: int, backup: Path) -> dict[str, Any]:
    gradient = {"w": np.random.default_rng(1).standard_normal(model_mb * 250_000, np.float32)}
    with Cluster() as cluster, paramserver.connect(cluster.endpoints, timeout=TIMEOUT_S) as client:
        model = client.model("large", gradient, optimizer=paramserver.adam(), ranks=1, rank=0, initial=gradient)
        weights = model.buffer()

        def step() -> float:
            began_s = time.monotonic()
            model.push_pull(gradient, out=weights).result()
            return time.monotonic() - began_s

        normal_steps, recoveries = [], []
        for _ in range(kills):
            normal_steps += [step() for _ in range(steps)]
            recovery = recover(cluster, model, weights)
            recovery["first_step_s"] = step()
            recoveries.append({name: round(value, 3) for name, value in recovery.items()})
        with ThreadPoolExecutor(1) as thread:
            creating = thread.submit(timed_command, cluster, "backup", "create", str(backup))
            backup_steps = [step()]
            while not creating.done():
                backup_steps.append(step())
        model.close()
    with Cluster() as cluster:
        restore_s = timed_command(cluster, "backup", "restore", str(backup))
    return {
        "step_s": round(statistics.median(normal_steps), 3),
        "step_s_max": round(max(normal_steps), 3),
        "steps": len(normal_steps),
        "kills": recoveries,
        "backup_s": round(creating.result(), 2),
        "backup_mb": round(sum(file.stat().st_size for file in backup.iterdir()) / 1e6),
        "backup_step_s_max": round(max(backup_steps), 3),
        "backup_steps": len(backup_steps),
        "restore_s": round(restore_s, 2),
    }


def recover(cluster: Cluster, model: paramserver.Model, weights: paramserver.Tensors) -> dict[str, float]:
    """Kill and restart the servers, and time how long it takes until the worker has pulled the model."""
    result = kill_all(cluster)
    began_s = time.monotonic()
    for node in cluster.servers:
        cluster.start_server(node, wait=False)
    model.pull(out=weights)
    result["recovery_s"] = time.monotonic() - began_s
    result["recovery_cpu_s"] = usage.cpu_s(server.pid for server in cluster.servers.values())
    return result


def kill_all(cluster: Cluster) -> dict[str, float]:
    """Kill the servers and time a read of their data directories. None of the data stays in the page cache."""
    for node in cluster.servers:
        cluster.kill(node)
    directories = [[one for one in cluster.data_folder(node).rglob("*") if one.is_file()] for node in cluster.servers]
    files = [file for directory in directories for file in directory]
    evict(files)
    began_s = time.monotonic()
    with ThreadPoolExecutor(len(directories)) as threads:
        size = sum(threads.map(read, directories))
    read_s = time.monotonic() - began_s
    evict(files)
    return {"data_mb": round(size / 1e6), "read_s": read_s}


def read(files: Iterable[Path]) -> int:
    buffer, size = bytearray(READ_BYTES), 0
    for path in files:
        with path.open("rb", buffering=0) as file:
            while count := file.readinto(buffer):
                size += count
    return size


def evict(files: Iterable[Path]) -> None:
    for path in files:
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def timed_command(cluster: Cluster, *arguments: str) -> float:
    began_s = time.monotonic()
    done = cluster.command(*arguments, timeout_s=TIMEOUT_S)
    if done.returncode:
        raise SystemExit(f"paramserver {' '.join(arguments)} exited with {done.returncode}: {done.stderr}")
    return time.monotonic() - began_s


if __name__ == "__main__":
    main()
