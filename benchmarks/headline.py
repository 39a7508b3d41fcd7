"""The figures of the README, from the stored results (`python -m tools.tables write`)."""

from __future__ import annotations

from benchmarks.common.markdown import grid
from benchmarks.common.results import stored
from benchmarks.run import report as run
from benchmarks.tables import dlrm


def headline() -> str:
    """Return what failures cost a large job, and the speed of smaller jobs compared with other systems."""
    large = [row[:3] for row in run.large_rows(stored("run"))]
    calm, killed = (run.ratio(stored("run_small")["rows"]["gpt"], "run", phase) for phase in run.PHASES)
    torchrec = dlrm.speed(stored("dlrm-prefetch")["26"], "prefetch", "torchrec")
    head = ("[1.5 GB of state](docs/benchmarks/run.md#a-large-job)", "Speed without faults", "Cost of a kill (worst)")
    lines = [
        *grid(head, large),
        "",
        f"- A [two-layer GPT-2](docs/benchmarks/run.md#a-small-job) with `Run` has {calm:.2f} times the speed of DDP",
        f"  without faults, and {killed:.2f} times with a kill every 30 s.",
        "- A [recommender with 26 tables](docs/benchmarks/tables.md) that trains through the servers has",
        f"  {torchrec:.2f} times the speed of TorchRec.",
    ]
    return "\n".join(lines)
