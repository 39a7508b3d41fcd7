"""The README's table of figures, from the stored results (`python -m tools.tables write`)."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from benchmarks.common.markdown import grid
from benchmarks.common.results import stored
from benchmarks.faults import report as faults
from benchmarks.faults.peers import report as peers
from benchmarks.faults.peers.system import KILL_SERVER
from benchmarks.push_pull import report as push_pull

Row = tuple[str, str, str, str]
"""The workload, paramserver's figure, the peer's figure, and the settings that decide the comparison."""
RESULTS = ("clients", "push_pull-figures", "faults_ours")
WORKERS, KEYS = 16, 100


def _rate(turns: Sequence[dict[str, float]], operation: str = "update") -> str:
    per_s, worst_ms = median(turn["per_s"] for turn in turns), max(turn["worst_ms"] for turn in turns)
    return f"{per_s:,.0f} per second (median of {len(turns)} turns; slowest {operation}: {worst_ms:,.0f} ms)"


def _lookups() -> Row:
    systems = stored("clients")["points"][f"lookup:{WORKERS}:{KEYS}"]
    return (
        f"[Lookups](docs/benchmarks/clients.md): {WORKERS} readers look up {KEYS} rows each",
        _rate(systems["ours"], "lookup"),
        f"Redis: {_rate(systems['redis'], 'lookup')}",
        "paramserver confirms each lookup with 2 of 3 replicas. Redis reads its primary. Both clients are Python.",
    )


def _small_clients() -> Row:
    systems = stored("clients")["points"][f"rows:{WORKERS}:{KEYS}"]
    return (
        f"[Many small clients](docs/benchmarks/clients.md): {WORKERS} asynchronous workers update {KEYS} rows each",
        _rate(systems["ours"]),
        f"torch RPC: {_rate(systems['rpc'])}",
        "paramserver syncs each update to disk on 3 replicas. torch RPC has one server and no disk.",
    )


def _throughput() -> Row:
    rows = stored("push_pull-figures")["rows"]
    ours = rows[0]
    same_workers = (row for row in rows if row["workers"] == ours["workers"])
    rates = {push_pull.label(row): f"{row['mb_per_s']:,.0f} MB/s" for row in same_workers}
    return (
        (
            f"[Dense throughput](docs/benchmarks/push-pull.md): {ours['workers']} workers push and pull "
            f"{ours['model_mb']} MiB"
        ),
        f"{ours['mb_per_s']:,.0f} MB/s ({ours['steps']} steps)",
        f"torch RPC: {rates['torch-rpc']}; gloo all-reduce: {rates['gloo']}",
        f"paramserver syncs each step to disk on {ours['replicas']} replicas. The peers have no replicas and no disk.",
    )


def _stall(stalls_ms: Sequence[float], faults_name: str) -> str:
    return f"{median(stalls_ms):,.0f} ms (worst of {len(stalls_ms)} {faults_name}: {max(stalls_ms):,.0f} ms)"


def _failover() -> Row:
    runs = dict(peers.grouped(KILL_SERVER, peers.episodes(stored("faults_peers"), stored("faults_ours"))))
    killed = {name: _stall([run["stall_ms"] for run in runs[name]], "kills") for name in ("paramserver", "etcd")}
    return (
        "[Failover](docs/benchmarks/faults.md): the median stall of a small model when the leader is killed",
        f"{killed['paramserver']}, with {peers.lost(runs['paramserver'])} lost updates",
        f"etcd: {killed['etcd']}, with {peers.lost(runs['etcd'])} lost updates",
        (
            "The election timeouts are the defaults: 300 ms here, 1,000 ms in etcd. paramserver skips that wait if the "
            f"leader's connections close. A frozen leader costs {_stall(faults.stalls_ms('pause_leader'), 'pauses')}."
        ),
    )


def _release(version: str) -> list[int]:
    return [int(number) for number in version.split(".")]


def headline() -> str:
    """Return the table, followed by the releases that were measured."""
    rows = [row() for row in (_lookups, _small_clients, _throughput, _failover)]
    releases = sorted({stored(name)["versions"]["paramserver"] for name in RESULTS}, key=_release)
    table = grid(("Workload", "paramserver", "Peer", "Settings"), rows)
    return "\n".join([*table, "", f"Measured on paramserver {' and '.join(releases)}."])
