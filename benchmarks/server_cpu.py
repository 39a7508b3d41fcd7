"""The servers' CPU time per step, compared with an earlier commit, with the floor and with torch RPC.

    python -m benchmarks.server_cpu 3beeab81 --out server_cpu.json
    python -m benchmarks.server_cpu main --only 160 --no-peers

docs/benchmarks/server-cpu.md has the method. All workloads together take about 20 minutes. The largest needs 22 GB of
memory and 60 GB of disk space. The recommender and torch RPC need `.venv-torch`.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
import tempfile
import time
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
from benchmarks.push_pull.system import FIRST_STEP_TIMEOUT_S, System
from benchmarks.push_pull.turns import WARM_UP_STEPS_MIN, Effort, Turns, interleaved, resumed
from paramserver.admin import sizing
from paramserver.lab.usage import cpu_s
from paramserver.numerics.tables.optimizers import row_optimizer
from paramserver.numerics.tables.spec import described

Result = dict[str, Any]
PAIRS, WORKERS, SERVERS = 5, 2, 3
IDLE = "idle"
SETTLE_S, AWAKE_S, IDLE_PERIODS = 0.4, 1.4, 3
"""A group stays awake for two seconds after a step. Each turn measures several such periods, after the step's work."""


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
    groups: int = 12
    planned: sizing.Workload | None = None
    """The workload as a user would describe it to `plan`."""


def for_plan(parameters: int, keys: int = 0) -> sizing.Workload:
    """`keys` is the number of distinct keys per worker and step. The table's size does not affect the CPU time."""
    table = described(16, row_optimizer("adagrad", {"learning_rate": 0.01}), max_rows=4_000_000)
    return sizing.Workload(parameters=parameters, tables=(table,) * bool(keys), keys=keys, ranks=WORKERS)


WORKLOADS = {
    # A group writes a snapshot after about 32 steps, or 13 with 475 MiB. The turns together cover such a period.
    "160": Workload("160 MiB", 160, 7, peers=("floor", "torch-rpc")),
    # With our malloc settings, the heap of torch RPC's server would outgrow the memory.
    "475": Workload("475 MiB", 475, 3, peers=("floor", "torch-rpc-plain")),
    "16": Workload("16 MiB", 16, 32, planned=for_plan(4 << 20)),
    "block": Workload("One block of 1 MiB", 1, 200, planned=for_plan(1 << 18)),
    "table": Workload("50,000 rows per worker", 1, 30, rows=50_000, planned=for_plan(1 << 18, keys=33_000)),
    # Turns must be long, because a leader announces the first 16 commits after a pause.
    "recommender": Workload("The recommender", 1, 50, system=Recommender, planned=for_plan(119_000, keys=24_600)),
    "recommender-3": Workload("The recommender, with three groups", 1, 50, system=Recommender, groups=3),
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


def pair_of(workload: Workload, earlier: Path) -> list[Ours]:
    case = Case(model_mb=workload.model_mb, workers=WORKERS, optimizer="adamw", rows=workload.rows)
    flags = ("--groups", str(workload.groups))
    return [workload.system(case, OurOptions(server_flags=flags, server_source=one)) for one in (None, earlier)]


def idle_cpu_ms(system: System) -> float:
    """Return the servers' CPU time per second while all groups are awake, but no step runs."""
    used_s = 0.0
    for _ in range(IDLE_PERIODS):
        system.step(1, FIRST_STEP_TIMEOUT_S)
        time.sleep(SETTLE_S)
        before_s = cpu_s(system.server_pids())
        time.sleep(AWAKE_S)
        used_s += cpu_s(system.server_pids()) - before_s
    return round(1e3 * used_s / (IDLE_PERIODS * AWAKE_S), 1)


def measure_idle(earlier: Path) -> Result:
    with contextlib.ExitStack() as running:
        pair = [Turns(running.enter_context(system)) for system in pair_of(WORKLOADS["16"], earlier)]
        found: list[list[float]] = [[], []]
        for entry in pair:
            with resumed(entry):
                entry.system.step(WARM_UP_STEPS_MIN, FIRST_STEP_TIMEOUT_S)
        for turn in range(PAIRS):
            for side in (0, 1)[:: -1 if turn % 2 else 1]:
                with resumed(pair[side]):
                    found[side].append(idle_cpu_ms(pair[side].system))
        if failure := pair[0].failure or pair[1].failure:
            raise SystemFailed(failure)
    return {"current": {"cpu_ms": found[0]}, "earlier": {"cpu_ms": found[1]}}


def measure(workload: Workload, earlier: Path, *, peers: bool) -> Result:
    pair = pair_of(workload, earlier)
    found = dict(zip(("current", "earlier"), in_turns(pair, workload), strict=True))
    for name in workload.peers if peers else ():  # They would not fit into memory together with the two clusters.
        (found[name],) = in_turns([PEERS[name](pair[0].case)], workload)
    return found


def cpu_ratio(ours: Result, other: Result) -> float:
    return round(fmean(ours["cpu_ms"]) / fmean(other["cpu_ms"]), 2)


def comparison(result: Result) -> str:
    """Return the ratios to the earlier commit."""
    rows = []
    for name, found in result["workloads"].items():
        ours, earlier = found["current"], found["earlier"]
        ratios = [new / old for new, old in zip(ours["cpu_ms"], earlier["cpu_ms"], strict=True)]
        steps = f"{ours['step_ms']:,.0f} / {earlier['step_ms']:,.0f}" if name != IDLE else None
        label = WORKLOADS[name].label if name != IDLE else name
        rows.append((label, cpu_ratio(ours, earlier), f"{min(ratios):.2f} to {max(ratios):.2f}", steps))
    return "\n".join(grid(("Workload", "CPU ratio", "Range of the pairs", "Mean step, ms (now / earlier)"), rows))


def table(result: Result, *, step_times: bool = True) -> str:
    """Return the CPU times. Turn `step_times` off for workloads whose steps another page times."""
    columns = {"Mean step, ms": "step_ms", "Worst step, ms": "step_ms_worst"} if step_times else {}
    columns["Memory, MB"] = "server_peak_mb"
    own, limits = [], []
    for name, workload in WORKLOADS.items():
        if found := result["workloads"].get(name):
            ours = found["current"]
            others = (round(ours[key]) for key in columns.values())
            own.append((workload.label, ours["steps"], round(fmean(ours["cpu_ms"])), *others))
            for peer in filter(found.__contains__, workload.peers):
                step_ratio = round(ours["step_ms"] / found[peer]["step_ms"], 2)
                limits.append((workload.label, peer, cpu_ratio(ours, found[peer]), step_ratio))
    lines = grid(("Workload", "Steps", "CPU time, ms", *columns), own)
    if limits:
        lines += ["", *grid(("Workload", "Compared with", "Ratio of CPU time", "Ratio of the step"), limits)]
    if idle := result["workloads"].get(IDLE):
        used = idle["current"]["cpu_ms"]
        lines += ["", f"Between steps, the servers use {fmean(used):.0f} ms per second (at most {max(used):.0f})."]
    # The manual names releases, and only the changelog has their commits.
    return sourced(lines, result | {"command": "python -m benchmarks.server_cpu COMMIT"})


def planned_cpu_ms(workload: Workload) -> float:
    assert workload.planned is not None
    return 1e3 * sizing.estimate(workload.planned, SERVERS, workload.groups).cpu_seconds


def predictions(result: Result) -> str:
    """Compare `plan` with the measured CPU time of one server, which is a third of the total."""
    rows = []
    for name, workload in WORKLOADS.items():
        if workload.planned is not None and name in result["workloads"]:
            predicted, measured = (
                planned_cpu_ms(workload),
                fmean(result["workloads"][name]["current"]["cpu_ms"]) / SERVERS,
            )
            rows.append((workload.label, round(predicted, 1), round(measured, 1), round(predicted / measured, 2)))
    return "\n".join(grid(("Workload", "Predicted, ms", "Measured, ms", "Ratio"), rows))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit", help="the commit whose servers to compare with")
    names = [*WORKLOADS, IDLE]
    parser.add_argument("--only", nargs="+", choices=names, default=names, help="keep the rest in --out")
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
            found = measure_idle(earlier) if name == IDLE else measure(WORKLOADS[name], earlier, peers=options.peers)
            result["workloads"][name] = found
            if options.out:
                results.save(result, options.out)
    results.write(result, None)
    print(comparison(result), file=sys.stderr)


if __name__ == "__main__":
    main()
