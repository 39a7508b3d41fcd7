"""Checks the estimate of what failures cost against a run with random kills, and rewrites its table in the manual.

    python -m benchmarks.faults.random_kills    about three minutes; use an idle machine

A chaos run first measures the stalls of single faults. On a new cluster, the same script then trains undisturbed,
under kills at random times, and undisturbed again. The measured loss comes from the numbers of steps alone.
"""

from __future__ import annotations

import argparse
import random
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.common.machine import command, machine, versions
from benchmarks.common.markdown import grid, sourced
from benchmarks.common.results import ROOT, rounded, write
from paramserver.lab.chaos.compare import cost
from paramserver.lab.chaos.nemesis import servers_of
from paramserver.lab.chaos.observed import SCRIPT, Observed
from paramserver.lab.chaos.plan import Entry, FaultPlan
from paramserver.lab.chaos.run import ChaosOptions, run_chaos
from paramserver.lab.chaos.script_load import ScriptLoad
from paramserver.lab.cluster import Cluster
from paramserver.lab.scripts.script import Script

RESULT = ROOT / "benchmarks/results/random_kills.json"
JOB = Script((sys.executable, str(Path(__file__).with_name("job.py"))), workers=2)
DOWN_S = 0.5
PLAN = FaultPlan(
    margin=4,
    rest_s=(0.4, 0.6),
    baseline_s=1.0,
    hang_s=60.0,
    faults=(
        Entry(kind="kill_leader", repetitions=6, ranges={"hold_s": (DOWN_S, DOWN_S)}),
        Entry(kind="kill_worker", repetitions=4),
    ),
)
"""The faults have the proportion of three servers to two workers, and every server leads a group."""
KILLS_PER_PROCESS = 4


def failure_s(seed: int) -> float:
    """Return the report's mean cost of a failure. Workers restart on this machine, so no restart time is assumed."""
    result = run_chaos(ChaosOptions(plan=PLAN, seed=seed, command="", replay="", script=JOB), print)
    found = cost.failure_s(result.faults, restart_s=0.0)
    if found is None or not result.passed:
        sys.exit(f"the chaos run failed: {'; '.join(result.problems)}")
    return found


def _await_step(load: ScriptLoad, since_s: float) -> None:
    if not load.await_steps(1, since_s, PLAN.hang_s):
        sys.exit("training did not resume")


def _kill(load: ScriptLoad, kills: Sequence[tuple[float, tuple[str, int]]]) -> None:
    """Kill each process at its time. A server's kill waits for the previous restart, which keeps a majority alive."""
    killed_s: dict[int, float] = {}
    for at_s, (role, number) in kills:
        time.sleep(max(0.0, at_s - time.monotonic()))
        if role == "server":
            load.cluster.await_ready(load.cluster.servers)
            load.cluster.kill(number)
            time.sleep(DOWN_S)
            load.cluster.start_server(number, wait=False)
        else:
            # A restarted worker reports its process with its first step. A step may be in flight during a kill.
            _await_step(load, killed_s.get(number, 0.0) + 0.2)
            killed_s[number] = load.find(SCRIPT, number).process.kill()


def under_kills(seed: int, seconds: float) -> dict[str, float]:
    """Kill every process equally often, in random order and at uniformly random times."""
    chance = random.Random(seed)
    targets = [*(("server", node + 1) for node in range(PLAN.nodes)), *(("worker", n) for n in range(JOB.workers))]
    targets = chance.sample(targets * KILLS_PER_PROCESS, len(targets) * KILLS_PER_PROCESS)
    with Cluster(PLAN.nodes, options=servers_of(PLAN, ())) as cluster:
        load = ScriptLoad(cluster, PLAN, JOB, Observed())
        try:
            load.start()
            first_s = time.monotonic()
            time.sleep(seconds / 8)
            begin_s = time.monotonic()
            times = sorted(begin_s + chance.uniform(0, seconds) for _ in targets)
            _kill(load, list(zip(times, targets, strict=True)))
            time.sleep(max(0.0, begin_s + seconds - time.monotonic()))
            cluster.await_ready(cluster.servers)
            _await_step(load, time.monotonic() + 0.2)
            end_s = time.monotonic()
            time.sleep(seconds / 8)
            last_s = time.monotonic()
            steps = load.poll_records().worker(SCRIPT, 0)
        finally:
            load.stop()
    before, after = steps.count(first_s, begin_s) / (begin_s - first_s), steps.count(end_s, last_s) / (last_s - end_s)
    during = steps.count(begin_s, end_s) / (end_s - begin_s)
    return {"kills": len(targets), "seconds": end_s - begin_s, "before": before, "during": during, "after": after}


def table(result: dict[str, Any]) -> str:
    per_day = result["kills"] / result["seconds"] * cost.DAY_S
    estimated = cost.Replicated(result["failure_s"], None).stalled(per_day)
    measured = 1 - 2 * result["during"] / (result["before"] + result["after"])
    rates = " / ".join(f"{result[when]:.1f}" for when in ("before", "during", "after"))
    row = [f"{result['kills']:.0f} in {result['seconds']:.0f} s", rates, f"{estimated:.1%}", f"{measured:.1%}"]
    return sourced(grid(("Kills", "Steps/s before / during / after", "Estimated loss", "Measured loss"), [row]), result)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=80.0, help="the duration of the kills")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    figures = {"failure_s": failure_s(options.seed)}
    print(f"killing processes at random for {options.seconds:g} s", flush=True)
    figures |= under_kills(options.seed, options.seconds)
    source = {"command": command("faults.random_kills"), "machine": machine(), "versions": versions()}
    write({name: rounded(value) for name, value in figures.items()} | source, str(RESULT))
    subprocess.run([sys.executable, "-m", "tools.tables", "write"], cwd=ROOT, check=True)


if __name__ == "__main__":
    main()
