"""Reads the headline's figures from the stored results, so that its tables and its chart agree."""

from __future__ import annotations

from statistics import median

from benchmarks.common.results import stored
from benchmarks.faults.peers import report as drills
from benchmarks.faults.peers.system import KILL_SERVER
from benchmarks.steps import report as steps

RESULTS = ("steps", "clients", "faults_ours", "faults_peers")
SIZES = ("dense:2:64", "dense:2:1024", "dense:2:65536")
"""The small, the medium and the large step."""
SYSTEMS = {"ours": "paramserver", "rpc": "torch RPC", "gloo": "gloo", "redis": "Redis"}


def step_results() -> list[steps.Result]:
    return [stored("steps"), stored("steps_other")]


def step_ms() -> dict[str, dict[str, float]]:
    """Return each system's median step time, for each point of `benchmarks.steps`."""
    return _medians(steps.points_of(*step_results()), "step_ms")


def per_second() -> dict[str, dict[str, float]]:
    """Return each system's median rate, for each point of `benchmarks.clients`."""
    return _medians(stored("clients")["points"], "per_s")


def _medians(points: steps.Points, key: str) -> dict[str, dict[str, float]]:
    return {
        point: {name: median(turn[key] for turn in turns) for name, turns in systems.items()}
        for point, systems in points.items()
    }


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
    ours = [stored(name) for name in RESULTS if name != "faults_peers"]  # That run executes no paramserver code.
    releases = dict.fromkeys(result["versions"]["paramserver"] for result in ours)
    machines = dict.fromkeys("{cores} cores of an {cpu}".format(**result["machine"]) for result in results)
    return f"paramserver {' and '.join(releases)}, with all processes on {' or '.join(machines)}"
