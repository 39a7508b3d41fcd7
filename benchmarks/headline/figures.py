"""Reads the headline's figures from the stored results, so that the README's table and its picture agree."""

from __future__ import annotations

from statistics import median

from benchmarks.clients import report as clients
from benchmarks.common.results import stored
from benchmarks.faults.peers import report as drills
from benchmarks.faults.peers.system import KILL_SERVER

RESULTS = ("clients", "clients_threads", "push_pull-figures", "faults_ours", "faults_peers")


def per_second(point: str) -> dict[str, float]:
    """Return each system's median rate at a point of `benchmarks.clients`."""
    systems = clients.stored_points("clients", "clients_threads")[point]
    return {name: median(turn["per_s"] for turn in turns) for name, turns in systems.items()}


def dense_mb_per_s() -> dict[str, float]:
    """Return each system's dense throughput. torch RPC counts with the better of its two allocator settings."""
    rows = stored("push_pull-figures")["rows"]
    rates = {row["system"]: row["mb_per_s"] for row in rows if row["system"] != "paramserver" or row["replicas"] == 3}
    rates["torch-rpc"] = max(rates["torch-rpc"], rates.pop("torch-rpc-plain"))
    return rates


def dense_workload() -> str:
    return "{workers} workers push and pull {model_mb} MiB".format(**stored("push_pull-figures")["rows"][0])


def stalls_ms(fault: str = KILL_SERVER) -> dict[str, float]:
    """Return the median stall of each system that always resumed after this fault."""
    episodes = drills.episodes(stored("faults_peers"), stored("faults_ours"))
    return {
        name: median(run["stall_ms"] for run in runs)
        for name, runs in drills.grouped(fault, episodes)
        if all(run["stall_ms"] is not None for run in runs)
    }


def build() -> str:
    """Return the releases and the machines that were measured. After a complete run, there is one of each."""
    results = [stored(name) for name in RESULTS]
    releases = dict.fromkeys(result["versions"]["paramserver"] for result in results)
    machines = dict.fromkeys("{cores} cores of an {cpu}".format(**result["machine"]) for result in results)
    return f"paramserver {' and '.join(releases)}, with all processes on {' or '.join(machines)}"
