"""The figures of the README, from the stored results (`python -m tools.tables write`)."""

from __future__ import annotations

from statistics import median

from benchmarks.common.results import stored
from benchmarks.faults import report as faults
from benchmarks.network import report as network
from benchmarks.network import training
from benchmarks.recipe.report import training_lines
from benchmarks.report import Result


def headline(recipe: Result, figures: Result) -> str:
    """Throughput compared with DDP, and the cost of a failover."""
    calm, killed = (recipe["rows"]["goodput"]["comparison"][phase]["ratio"] for phase in ("no faults", "with kills"))
    gloo = figures["ratios"]["fp32_64mb_w2_vs_gloo"]
    links = stored("network")
    separate = network.speed_against_ddp(links, "training", training.LOCAL)
    colocated = network.speed_against_ddp(links, "training-colocated", training.REMOTE)
    kills = [one for one in faults.series() if one.fault == faults.KILLED]
    small = next(one.stalls_ms for one in kills if one.workload == "small model")
    stalls = [stall for one in kills for stall in one.stalls_ms]
    return (
        f"- **Training.** A two-layer GPT-2 on two workers runs at {calm:.2f} times the speed of DDP, or {killed:.2f} "
        "times when a worker is killed every 30 s. DDP uses its best checkpoint interval in each case.\n"
        f"{training_lines(recipe)}"
        f"- **Communication.** Two workers that only exchange a 64 MB model reach {gloo:.2f} times the throughput of "
        "gloo's all-reduce, which neither replicates nor writes to disk.\n"
        "- **Slow links.** Where [the network is the limit](docs/benchmarks/network.md), a whole step of four workers "
        f"with AdamW and clipping runs at {separate:.2f} times the speed of DDP with six servers and "
        f"`local_update=True`, or {colocated:.2f} times with a server on each worker's host. The accelerator is "
        "emulated.\n"
        f"- **Failover.** Killing the leader stalls a 17,226-parameter model for a median of {median(small):.0f} ms, "
        f"and at worst {max(small):.0f} ms ({len(small)} kills). The worst of all {len(stalls)} kills in "
        f"[{len(kills)} workloads](docs/benchmarks/faults.md), with models of up to 64 MB, is {max(stalls):.0f} ms. "
        "Two of these workloads predate a fix for overlapping elections."
    )
