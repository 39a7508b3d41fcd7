"""The servers' CPU time per step, compared with an earlier commit, with the floor and with torch RPC.

    python -m benchmarks.server_cpu fcea335f --out server_cpu.json
    python -m benchmarks.server_cpu main --only 160 --no-peers

docs/benchmarks/server-cpu.md has the method. All workloads together take about 20 minutes. The largest needs 22 GB of
memory and 60 GB of disk space. The recommender and torch RPC need `.venv-torch`.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks.common import machine, results
from benchmarks.common.markdown import grid, sourced
from benchmarks.compare import export
from benchmarks.peers.environment import interpreter
from benchmarks.peers.processes import SystemFailed
from benchmarks.push_pull.case import Case
from benchmarks.push_pull.ours import OurOptions, Ours
from benchmarks.push_pull.peers.known import PEERS
from benchmarks.push_pull.system import System
from benchmarks.push_pull.turns import Effort, Turns, interleaved

Result = dict[str, Any]
PAIRS, WORKERS = 5, 2
FLAGS = ("--groups", "12")


class Recommender(Ours):
    """Its model does not depend on the case."""

    def start_rank(self, rank: int) -> None:
        place = {"RANK": str(rank), "WORLD_SIZE": str(WORKERS), "PARAMSERVER_SERVERS": self.cluster.endpoints}
        self.tree.environment |= place
        arguments = rank, self.gate_file, self.record_file(rank)
        self.module(f"rank {rank}", "benchmarks.tables.dlrm_paced", *arguments, python=interpreter("torch"))


class Workload(NamedTuple):
    label: str
    model_mb: int
    steps_per_turn: int
    rows: int = 0
    system: type[Ours] = Ours
    peers: tuple[str, ...] = ()


WORKLOADS = {
    # A group writes a snapshot after about 32 steps, or 13 with 475 MiB. The turns together cover such a period.
    "160": Workload("160 MiB", 160, 7, peers=("floor", "torch-rpc")),
    # With our malloc settings, the heap of torch RPC's server would outgrow the memory.
    "475": Workload("475 MiB", 475, 3, peers=("floor", "torch-rpc-plain")),
    "16": Workload("16 MiB", 16, 13),
    "block": Workload("One block of 1 MiB", 1, 64),
    "table": Workload("50,000 rows per worker", 1, 13, rows=50_000),
    "recommender": Workload("The recommender", 1, 10, system=Recommender),
}


def figures(measured: Turns) -> Result:
    if measured.failure:
        raise SystemFailed(measured.failure)
    step_gb = measured.system.case.step_bytes / 1e9
    steps_ms = [length for turn in measured.turns for length in turn.lengths_ms]
    return {
        "cpu_ms": [round(1e3 * step_gb * sum(turn.server_cpu_s_per_gb), 1) for turn in measured.turns],
        "step_ms": round(fmean(steps_ms), 1),
        "step_ms_worst": round(max(steps_ms), 1),
        "steps": sum(turn.steps + 1 for turn in measured.turns),
        "server_peak_mb": round(measured.turns[-1].server_peak_bytes / 1e6),
        "cores_busy_elsewhere": round(fmean(turn.elsewhere for turn in measured.turns), 2),
        "snapshots_mb": round(sum(one.stat().st_size for one in measured.system.folder.rglob("*.snapshot")) / 1e6),
    }


def in_turns(systems: Sequence[System], workload: Workload) -> list[Result]:
    effort = Effort(rounds=PAIRS, seconds=0, warm_up_mb=16, steps_min=workload.steps_per_turn)
    with contextlib.ExitStack() as running:
        for system in systems:
            running.enter_context(system)
        return [figures(one) for one in interleaved(systems, effort)]


def measure(workload: Workload, earlier: Path, *, peers: bool) -> Result:
    case = Case(model_mb=workload.model_mb, workers=WORKERS, optimizer="adamw", rows=workload.rows)
    pair = [workload.system(case, OurOptions(server_flags=FLAGS, server_source=source)) for source in (None, earlier)]
    found = dict(zip(("current", "earlier"), in_turns(pair, workload), strict=True))
    for name in workload.peers if peers else ():  # They would not fit into memory together with the two clusters.
        (found[name],) = in_turns([PEERS[name](case)], workload)
    return found


def cpu_ratio(ours: Result, other: Result) -> float:
    return round(fmean(ours["cpu_ms"]) / fmean(other["cpu_ms"]), 2)


def table(result: Result) -> str:
    against, limits = [], []
    for name, workload in WORKLOADS.items():
        if found := result["workloads"].get(name):
            ours, earlier = found["current"], found["earlier"]
            worst = max(new / old for new, old in zip(ours["cpu_ms"], earlier["cpu_ms"], strict=True))
            both = [f"{ours[key]:,.0f} / {earlier[key]:,.0f}" for key in ("step_ms", "step_ms_worst", "server_peak_mb")]
            ratio = f"{cpu_ratio(ours, earlier):.2f} ({worst:.2f})"
            against.append((workload.label, ours["steps"], round(fmean(ours["cpu_ms"])), ratio, *both))
            for peer in filter(found.__contains__, workload.peers):
                step_ratio = round(ours["step_ms"] / found[peer]["step_ms"], 2)
                limits.append((workload.label, peer, cpu_ratio(ours, found[peer]), step_ratio))
    head = ("Workload", "Steps", "CPU time, ms", "CPU ratio (worst)", "Mean step, ms", "Worst step, ms", "Memory, MB")
    limits_head = ("Workload", "Compared with", "Ratio of CPU time", "Ratio of the step")
    lines = [*grid(head, against), "", *grid(limits_head, limits)]
    # The manual names releases, and only the changelog has their commits.
    return sourced(lines, result | {"command": "python -m benchmarks.server_cpu COMMIT"})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit", help="the commit whose servers to compare with")
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), help="keep the rest in --out")
    parser.add_argument(
        "--peers", default=True, action=argparse.BooleanOptionalAction, help="floor and torch RPC [yes]"
    )
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too, after each workload")
    options = parser.parse_args()
    command = f"python -m benchmarks.server_cpu {options.commit}"
    result: Result = {"command": command, "machine": machine.machine(), "versions": machine.versions(), "workloads": {}}
    if options.out and Path(options.out).exists():
        stored = json.loads(Path(options.out).read_text())
        if (stored["command"], stored["versions"]) != (command, result["versions"]):
            parser.error(f"{options.out} compares other versions; choose another file")
        result["workloads"] = stored["workloads"]
    with tempfile.TemporaryDirectory() as directory:
        export(options.commit, earlier := Path(directory, "source"))
        for name in options.only:
            result["workloads"][name] = measure(WORKLOADS[name], earlier, peers=options.peers)
            if options.out:
                results.save(result, options.out)
    results.write(result, None)


if __name__ == "__main__":
    main()
