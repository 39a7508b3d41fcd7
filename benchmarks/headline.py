"""The figures of the README, from the stored results (`python -m tools.tables write`)."""

from __future__ import annotations

from statistics import median

from benchmarks.common.results import stored
from benchmarks.faults import report as faults
from benchmarks.network import report as network
from benchmarks.network import training
from benchmarks.recipe.report import training_lines
from benchmarks.report import Result
from benchmarks.run import report as run


def headline(recipe: Result, figures: Result) -> str:
    """Throughput compared with DDP, and the cost of a failover."""
    calm, killed = (recipe["rows"]["goodput"]["comparison"][phase]["ratio"] for phase in ("no faults", "with kills"))
    gloo = figures["ratios"]["fp32_64mb_w2_vs_gloo"]
    links = stored("network")
    separate = network.speed_against_ddp(links, "training", training.LOCAL)
    colocated = network.speed_against_ddp(links, "training-colocated", training.REMOTE)
    stalls = {(one.fault, one.workload): one.stalls_ms for one in faults.series()}
    kills, large = (found for (fault, _), found in stalls.items() if fault == faults.KILLED)
    silent = stalls[faults.PAUSED, faults.SMALL] + stalls[faults.CUT_OFF, faults.SMALL]
    return (
        f"{run.headline(stored('run'))}"
        f"- **`DistributedOptimizer`.** The same GPT-2 runs at {calm:.2f} times the speed of DDP, or {killed:.2f} "
        "times when a worker is killed every 30 s. DDP uses its best checkpoint interval in each case.\n"
        f"{training_lines(recipe)}"
        f"- **Communication.** Two workers that only exchange a 64 MB model reach {gloo:.2f} times the throughput of "
        "gloo's all-reduce, which neither replicates nor writes to disk.\n"
        "- **Slow links.** Where [the network is the limit](docs/benchmarks/network.md), a whole step of four workers "
        f"with AdamW and clipping runs at {separate:.2f} times the speed of DDP with six servers and "
        f"`local_update=True`, or {colocated:.2f} times with a server on each worker's host. The accelerator is "
        "emulated.\n"
        "- **[Failover](docs/benchmarks/faults.md).** When the leader's process is killed, a small model stalls for a "
        f"median of {median(kills):.0f} ms, and at worst {max(kills):.0f} ms ({len(kills)} kills). A lost machine "
        f"closes no connections, so it costs an election timeout: a median of {median(silent):.0f} ms, and at worst "
        f"{max(silent):,.0f} ms ({len(silent)} leaders frozen or cut off). With a 64 MB model, the worst of "
        f"{len(large)} kills costs {max(large):,.0f} ms."
    )
