"""The README's table of figures, from the stored results (`python -m tools.tables write`)."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from benchmarks.common.markdown import grid
from benchmarks.common.results import stored
from benchmarks.deployed import report as deployed
from benchmarks.faults import report as faults
from benchmarks.faults.peers import report as peers
from benchmarks.faults.peers.system import KILL_SERVER
from benchmarks.push_pull import report as push_pull
from benchmarks.tables import dlrm

Row = tuple[str, str, str]
"""What was measured, paramserver's figure, and the figures to compare it with."""
RESULTS = ("push_pull-figures", "faults_ours", "real_size", "deployed", "dlrm-prefetch")
FAILING = {"etcd": "etcd", "redis": "Redis with Sentinel"}
"""The other systems whose failover the README shows, and their labels. The manual has more."""


def _throughput() -> Row:
    rows = stored("push_pull-figures")["rows"]
    ours = rows[0]
    same_workers = (row for row in rows if row["workers"] == ours["workers"])
    rates = {push_pull.label(row): f"{row['mb_per_s']:,.0f} MB/s" for row in same_workers}
    return (
        (
            f"[Throughput](docs/benchmarks/push-pull.md) of {ours['workers']} workers that push gradients and pull "
            f"weights of {ours['model_mb']} MiB"
        ),
        f"{ours['mb_per_s']:,.0f} MB/s, written to disk on {ours['replicas']} replicas ({ours['steps']} steps)",
        (
            f"The same transfers and disk writes without consensus: {rates['floor']}. "
            f"Without replicas or a disk: torch RPC {rates['torch-rpc']}, gloo all-reduce {rates['gloo']}."
        ),
    )


def _stall(stalls_ms: Sequence[float], faults_name: str) -> str:
    return f"{median(stalls_ms):,.0f} ms (worst of {len(stalls_ms)} {faults_name}: {max(stalls_ms):,.0f} ms)"


def _failover() -> Row:
    runs = dict(peers.grouped(KILL_SERVER, peers.episodes(stored("faults_peers"), stored("faults_ours"))))
    killed = {name: _stall([run["stall_ms"] for run in runs[name]], "kills") for name in ("paramserver", *FAILING)}
    others = ", ".join(f"{label} {killed[name]}" for name, label in FAILING.items())
    return (
        "Median time for which a small model's training [stalls](docs/benchmarks/faults.md) when the leader fails",
        (
            f"Leader killed: {killed['paramserver']}, with {peers.lost(runs['paramserver'])} lost updates. "
            f"Leader frozen: {_stall(faults.stalls_ms('pause_leader'), 'pauses')}."
        ),
        f"Leader killed: {others}.",
    )


def _real_size() -> Row:
    cases = stored("real_size")["cases"]
    steady, slower = cases["steady"], cases["slow-leader"]
    return (
        (
            f"Mean [time per step](docs/benchmarks/real-size.md) with {steady['mib']} MiB of weights, "
            "on three emulated disks of 125 MB/s"
        ),
        f"{steady['mean_s']} s (worst of {steady['steps']} steps: {steady['longest_s']} s)",
        (
            f"If one of the three disks writes only 60 MB/s, the first 30 steps take {slower['mean_s']} s each "
            f"instead of {steady['first_30_mean_s']} s."
        ),
    )


def _deployed() -> Row:
    ratios = deployed.ratios(stored("deployed"))["both-dense"]
    return (
        (
            "Time per step of a dense model with [the Helm chart's settings](docs/benchmarks/deployed.md): "
            "twelve data groups and TLS"
        ),
        f"{median(ratios):.2f} times as long (median of {len(ratios)} runs)",
        "paramserver with three data groups and without TLS",
    )


def _recommender() -> Row:
    steps = stored("dlrm-prefetch")["26"]
    speed = dlrm.speed(steps, "prefetch", "torchrec")
    return (
        "Steps per second of [a recommender](docs/benchmarks/tables.md) with 26 embedding tables",
        f"{speed:.2f} times as many (median of {len(steps['torchrec'])} runs)",
        "TorchRec, which keeps the tables in the workers' memory and writes nothing to disk",
    )


def headline() -> str:
    """Return the table, followed by the releases that were measured."""
    rows = [row() for row in (_throughput, _failover, _real_size, _deployed, _recommender)]
    releases = sorted({stored(name)["versions"]["paramserver"] for name in RESULTS})
    table = grid(("What was measured", "paramserver", "Compared with"), rows)
    return "\n".join([*table, "", f"Measured on paramserver {' and '.join(releases)}."])
