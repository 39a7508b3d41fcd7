"""The figures of the README, from the stored results (`python -m tools.tables write`)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from statistics import median
from typing import Any

from benchmarks.common.markdown import grid
from benchmarks.common.results import stored
from benchmarks.deployed import report as deployed
from benchmarks.faults import report as faults
from benchmarks.faults.peers import report as peers
from benchmarks.faults.peers.system import KILL_SERVER
from benchmarks.push_pull import report as push_pull
from benchmarks.run import report as run
from benchmarks.tables import dlrm

EXCHANGING = {
    "paramserver, 3 replicas": "paramserver, 3 replicas",
    "paramserver, 1 replica": "1 replica",
    "floor": "3 replicas without a protocol",
    "torch-rpc": "torch RPC",
    "redis": "Redis",
    "gloo": "gloo all-reduce",
    "ray": "Ray, shared memory",
}
FAILING = {
    "paramserver": "paramserver",
    "pysyncobj": "PySyncObj, in memory",
    "etcd": "etcd",
    "redis": "Redis with Sentinel",
    "ray-restarts-checkpoint": "Ray with checkpoints",
    "torch-rpc-checkpoint": "torch RPC with checkpoints",
}
"""The systems that the README shows, and their labels. The manual has the others."""


def _release(result: dict[str, Any]) -> str:
    return f" Measured on release {result['versions']['paramserver']}."


def _table(head: Sequence[str], rows: Iterable[Sequence[Any]]) -> str:
    return "\n".join(grid(head, rows))


def _throughput() -> str:
    result = stored("push_pull-figures")
    first = result["rows"][0]
    rates = {push_pull.label(row): row["mb_per_s"] for row in result["rows"] if row["workers"] == first["workers"]}
    shown = {label: round(rates[name]) for name, label in EXCHANGING.items() if name in rates}
    return f"""\
**[Throughput](docs/benchmarks/push-pull.md).** {first["workers"]} workers push and pull {first["model_mb"]} MB without
computing (median of {result["rounds"]} runs). Our replicas sync every step to disk, and the other systems write
nothing.{_release(result)}

{_table(("System", *shown), [("MB/s", *shown.values())])}"""


def _failover() -> str:
    ours, frozen = stored("faults_ours"), faults.stalls_ms("pause_leader")
    others = stored("faults_peers")
    runs = dict(peers.grouped(KILL_SERVER, peers.episodes(others, ours)))
    shown = {label: runs[name] for name, label in FAILING.items() if name in runs}
    rows = ((label, peers.stall(own), peers.lost(own), len(own)) for label, own in shown.items())
    return f"""\
**[Failover](docs/benchmarks/faults.md).** The leader, or the only server, is killed while a small model
trains. {peers.conditions(others)}{_release(ours)}

{_table(("System", "Median (worst) stall, ms", "Lost updates", "Kills"), rows)}

If paramserver's leader falls silent instead, as a lost machine does, the median stall is {median(frozen):,.0f} ms
(worst of {len(frozen)}: {max(frozen):,.0f} ms)."""


def _real_size() -> str:
    result = stored("real_size")
    steady, killed = result["cases"]["steady"], result["cases"].get("slow-leader", {})
    text = f"""\
**[A real size](docs/benchmarks/real-size.md).** With {steady["mib"]} MiB of weights and disks of 125 MB/s, a step takes
{steady["mean_s"]} s (mean of {steady["steps"]}). A failover repeats the current step, so it grows with the model."""
    if "two_steps_after_kill_s" in killed:
        text += f"""
With {killed["mib"]} MiB and one disk of 60 MB/s, the two steps after a server is killed take
{killed["two_steps_after_kill_s"]} s instead of {2 * killed["mean_s"]:.1f} s (one kill)."""
    return text + _release(result)


def _deployed() -> str:
    result = stored("deployed")
    dense, rows = (deployed.ratios(result)[name] for name in ("both-dense", "both-rows"))
    return f"""\
**[As deployed](docs/benchmarks/deployed.md).** The two tables above use three data groups without TLS. With the Helm
chart's twelve groups and TLS, a step takes {median(dense):.2f} times as long for a dense model, and {median(rows):.2f}
times as long for an embedding table (median of {len(dense)} runs).{_release(result)}"""


def _recommender() -> str:
    result = stored("dlrm-prefetch")
    speed, runs = dlrm.speed(result["26"], "prefetch", "torchrec"), len(result["26"]["torchrec"])
    return f"""\
**[A recommender](docs/benchmarks/tables.md)** with 26 tables and `prefetch_rows` has {speed:.2f} times the speed of
TorchRec, which neither replicates nor writes to disk (median of {runs} runs).{_release(result)}"""


def _run() -> str:
    result = stored("run")
    runs = result["rows"]["three_hosts"].values()
    failures = sum(len(one["host"]) for one in runs)
    return f"""\
**[`Run`](docs/benchmarks/run.md#a-large-job).** A DDP job with 1.5 GB of state trains on three emulated hosts with
emulated accelerators. A job that stores nothing has a speed of 1. `async_save` is PyTorch's distributed checkpoint with
a persistent stager. Both may spend 2% of the time on storing. `Run` resumes from memory, and `async_save` from
a fast shared disk ({len(runs)} runs, with {failures} failures of each kind).
The costs of a failure differ by less than the spread of the samples.{_release(result)}

{_table(run.LARGE_HEAD, run.large_rows(result))}"""


def headline() -> str:
    """Return the servers' figures, followed by those of `Run`."""
    return "\n\n".join(part() for part in (_throughput, _failover, _real_size, _deployed, _recommender, _run))
