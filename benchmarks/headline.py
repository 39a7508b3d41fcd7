"""The README's table of figures, from the stored results (`python -m tools.tables write`)."""

from __future__ import annotations

from statistics import median

from benchmarks.common.markdown import grid
from benchmarks.common.results import stored
from benchmarks.deployed import report as deployed
from benchmarks.faults import report as faults
from benchmarks.faults.peers import report as peers
from benchmarks.faults.peers.system import KILL_SERVER
from benchmarks.push_pull import report as push_pull
from benchmarks.tables import dlrm

Row = tuple[str, str, str | None]
"""The benchmark, paramserver's figure, and the figures to compare it with."""
RESULTS = ("push_pull-figures", "faults_ours", "real_size", "deployed", "dlrm-prefetch")
FAILING = {"etcd": "etcd", "redis": "Redis with Sentinel"}
"""The other systems whose failover the README shows, and their labels. The manual has more."""


def _throughput() -> Row:
    rows = stored("push_pull-figures")["rows"]
    ours = rows[0]
    rates = {push_pull.label(row): f"{row['mb_per_s']:,.0f}" for row in rows if row["workers"] == ours["workers"]}
    in_memory = f"torch RPC {rates['torch-rpc']} and gloo {rates['gloo']}"
    return (
        f"[Push and pull](docs/benchmarks/push-pull.md) {ours['model_mb']} MiB with {ours['workers']} workers",
        f"{ours['mb_per_s']:,.0f} MB/s on {ours['replicas']} durable replicas ({ours['steps']} steps)",
        f"{rates['floor']} for the same writes without a protocol; in memory, {in_memory}",
    )


def _killed_leader() -> Row:
    runs = dict(peers.grouped(KILL_SERVER, peers.episodes(stored("faults_peers"), stored("faults_ours"))))
    ours = runs["paramserver"]
    others = (f"{label} {peers.stall(runs[name])} in {len(runs[name])}" for name, label in FAILING.items())
    return (
        "Median (worst) [stall](docs/benchmarks/faults.md) of a small model after its leader is killed",
        f"{peers.stall(ours)} ms in {len(ours)} kills; {peers.lost(ours)} lost updates",
        "; ".join(others),
    )


def _silent_leader() -> Row:
    stalls = faults.stalls_ms("pause_leader")
    figure = f"{median(stalls):,.0f} ({max(stalls):,.0f}) ms in {len(stalls)} pauses"
    return "The same if the leader falls silent", figure, None


def _real_size() -> Row:
    cases = stored("real_size")["cases"]
    steady, slower = cases["steady"], cases["slow-leader"]
    return (
        f"[A step with {steady['mib']} MiB](docs/benchmarks/real-size.md) on emulated disks of 125 MB/s",
        f"{steady['mean_s']} s (mean of {steady['steps']}, worst {steady['longest_s']})",
        f"{slower['mean_s']} s instead of {steady['first_30_mean_s']} if one has 60 MB/s (first 30 steps)",
    )


def _deployed() -> Row:
    ratios = deployed.ratios(stored("deployed"))["both-dense"]
    return (
        "A step with [the Helm chart's](docs/benchmarks/deployed.md) twelve groups and TLS",
        f"{median(ratios):.2f} times as long (median of {len(ratios)})",
        "Three groups without TLS",
    )


def _recommender() -> Row:
    steps = stored("dlrm-prefetch")["26"]
    return (
        "[A recommender](docs/benchmarks/tables.md) with 26 tables",
        f"{dlrm.speed(steps, 'prefetch', 'torchrec'):.2f} times the speed (median of {len(steps['torchrec'])})",
        "TorchRec, in memory",
    )


def headline() -> str:
    """Return the table, followed by the releases that were measured."""
    rows = [row() for row in (_throughput, _killed_leader, _silent_leader, _real_size, _deployed, _recommender)]
    releases = sorted({stored(name)["versions"]["paramserver"] for name in RESULTS})
    table = grid(("Benchmark", "paramserver", "Compared with"), rows)
    return "\n".join([*table, "", f"Measured on paramserver {' and '.join(releases)}."])
