"""The figures of the README, from the stored results (`python -m tools.tables write`)."""

from __future__ import annotations

from statistics import median

from benchmarks.common.results import stored
from benchmarks.faults import report as faults
from benchmarks.network import report as network
from benchmarks.network import training
from benchmarks.run import report as run
from benchmarks.tables import dlrm


def _row(workload: str, page: str, peer: str, calm: float, killed: float | None = None) -> str:
    with_kills = "" if killed is None else f"{killed:.2f}"
    return f"| [{workload}](docs/benchmarks/{page}.md) | {peer} | {calm:.2f} | {with_kills} |"


def headline() -> str:
    """Return a table of speeds compared with other systems, and the cost of a failover."""
    gpt, hosts = ([run.ratio(stored("run")["rows"][job], "run", phase) for phase in run.PHASES] for job in run.JOBS)
    wrapper = [stored("recipe")["rows"]["goodput"]["comparison"][phase]["ratio"] for phase in run.PHASES]
    slow_links = network.speed_against_ddp(stored("network"), "training", training.LOCAL)
    ddp, torchrec = (dlrm.speed(stored("dlrm")["26"], "collection", peer) for peer in ("ddp", "torchrec"))
    stalls = {(one.fault, one.workload): one.stalls_ms for one in faults.series()}
    killed = stalls[faults.KILLED, faults.SMALL]
    silent = stalls[faults.PAUSED, faults.SMALL] + stalls[faults.CUT_OFF, faults.SMALL]
    lines = [
        "| Job | Compared with | No faults | A kill every 30 s |",
        "|---|---|---|---|",
        _row("Two-layer GPT-2, `Run`", "run", "DDP", *gpt),
        _row("Two-layer GPT-2, `DistributedOptimizer`", "recipe", "DDP", *wrapper),
        _row("Four emulated hosts, `Run`", "run", "DDP", *hosts),
        _row("Emulated slow links, six servers, `local_update=True`", "network", "DDP", slow_links),
        _row("Recommender with 26 tables", "tables", "DDP", ddp),
        _row("The same recommender", "tables", "TorchRec", torchrec),
        "",
        (
            "A [killed leader](docs/benchmarks/faults.md) stalls a small model for a median of "
            f"{median(killed):.0f} ms, and a lost machine for {median(silent):.0f} ms."
        ),
    ]
    return "\n".join(lines)
