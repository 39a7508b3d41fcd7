"""The rows that compare useful steps per minute with torchrun, DDP and checkpoints, while workers are killed."""

from __future__ import annotations

import random
import statistics
import time
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

from benchmarks.recipe import failures
from benchmarks.recipe.jobs import TIMEOUT_S, Job, started
from benchmarks.recipe.settings import DDP, HOSTS, LAUNCH, MBIT, Settings
from benchmarks.recipe.summary import rounded, summary
from paramserver.lab.cluster import wait_for
from paramserver.lab.hosts import Hosts

WARM_UP_STEPS = 5
CHECKPOINTS = (
    "--monitor-interval 0.1; rank 0 writes synchronous, atomic, fsynced checkpoints of the weights, optimizer, "
    "scheduler and every rank's loader and random state"
)

Records = list[list[dict[str, Any]]]
"""The step records of each rank."""


@dataclass(frozen=True)
class Size:
    """A run has `kills` windows of `period_s` seconds.

    A random worker is killed at a random time in the first third of each window, so that both systems recover within
    it.
    """

    period_s: float
    kills: int


FULL, QUICK = Size(period_s=30, kills=10), Size(period_s=9, kills=2)


def run_with_kills(job: Job, size: Size, seed: int = 0) -> tuple[Records, list[float], list[float]]:
    """Kill one worker per window. Return the records, the times of the kills, and the boundaries of the windows."""
    rng, kills, marks = random.Random(seed), [], [time.monotonic()]
    for _ in range(size.kills):
        rank = rng.choice(job.ranks)
        time.sleep(rng.uniform(0, size.period_s / 3))
        pid = job.records(rank)[-1]["pid"]
        job.kill_worker(rank)
        kills.append(time.monotonic())
        time.sleep(max(0.0, marks[-1] + size.period_s - time.monotonic()))
        step = max(record["step"] for record in job.records(rank) if record["pid"] == pid)
        job.await_step(step + 3)  # This extends the window only if the job has not recovered yet.
        marks.append(time.monotonic())
    return [job.records(rank) for rank in job.ranks], kills, marks


def analyze(records: Records, kills: list[float], marks: list[float]) -> dict[str, Any]:
    """Compute useful steps per minute and recovery times. A step is useful unless it repeats an earlier step."""
    all_records = sorted((one for own in records for one in own), key=lambda one: one["time"])
    restarts, recoveries = [], []
    for kill_s in kills:
        old = {record["pid"] for record in all_records if record["time"] <= kill_s}
        new = [record for record in all_records if record["pid"] not in old]
        highest = max(
            record["step"] for record in all_records if record["pid"] in old and record["time"] <= kill_s + 0.1
        )
        restarts.append(new[0]["time"] - kill_s)
        recoveries.append(next(one["time"] for one in new if one["step"] > highest) - kill_s)
    disturbed = [(kill_s, kill_s + seconds) for kill_s, seconds in zip(kills, restarts, strict=True)]
    steady = [
        (b["time"] - a["time"], b["save_s"])
        for a, b in pairwise(records[0])
        if a["time"] >= marks[0] and not any(a["time"] <= end and start <= b["time"] for start, end in disturbed)
    ]
    reached = [max(record["step"] for record in all_records if record["time"] <= mark) for mark in marks]
    rates = [60 * (b - a) / (end - start) for (a, start), (b, end) in pairwise(zip(reached, marks, strict=True))]
    total_s, useful = marks[-1] - marks[0], reached[-1] - reached[0]
    repeated = len(records[0]) - len({one["step"] for one in records[0]})
    saves = [save_s for _, save_s in steady if save_s]
    # The time that completed steps do not account for was lost to the kills.
    lost_s = total_s - (useful + repeated * bool(saves)) * statistics.fmean(seconds for seconds, _ in steady)
    costs = {
        "step_s": statistics.fmean(seconds - save_s for seconds, save_s in steady),
        "save_s": statistics.fmean(saves or [0.0]),
        "restart_s": max(0.0, lost_s) / len(kills),
    }
    return {
        "no faults": summary([60 / seconds for seconds, _ in steady], min)
        | {"mean": rounded(60 * len(steady) / sum(seconds for seconds, _ in steady))},
        "with kills": summary(rates, min) | {"mean": rounded(60 * useful / total_s)},
        "recovery": summary(recoveries),
        "repeated_steps": repeated,
        "costs": {name: rounded(value) for name, value in costs.items()},
    }


def _measure(settings: Settings, size: Size, hosts: Hosts | None) -> dict[str, Any]:
    with started(settings, hosts) as job:
        job.await_step(WARM_UP_STEPS)
        if settings.system == "paramserver":
            wait_for(lambda: job.output().count("has a standby") >= settings.workers, "the standbys", TIMEOUT_S)
        return analyze(*run_with_kills(job, size))


def _compare(settings: Settings, interval: int, size: Size, hosts: Hosts | None = None) -> dict[str, Any]:
    ours = _measure(settings, size, hosts)
    ddp = _measure(replace(settings, system="ddp", interval=interval), size, hosts)
    runs = {"paramserver": ours, f"DDP, checkpoint every {interval} steps": ddp}
    comparison = {}
    for phase, period_s in (("no faults", failures.PERIODS_S[-1]), ("with kills", size.period_s)):
        # DDP gets the better of its measured rate and the rate that is calculated for its best interval.
        best, at = max((ddp[phase]["mean"], interval), failures.ddp(ddp["costs"], period_s))
        mean = ours[phase]["mean"]
        comparison[phase] = {"paramserver": mean, "ddp": rounded(best), "interval": at, "ratio": rounded(mean / best)}
        comparison[phase]["calculated"] = best != ddp[phase]["mean"]
    return {
        "workload": f"{settings.workload()}; {size.kills} windows of {size.period_s:g} s, each with SIGKILL for a "
        "random worker at a random time in its first third",
        "measurements": {
            f"useful steps per minute, {phase}, {name}": one[phase]
            for phase in comparison
            for name, one in runs.items()
        }
        | {f"seconds from a kill to the next new step, {name}": one["recovery"] for name, one in runs.items()},
        "comparison": comparison,
        "recovery": {
            name: {"longest_stall_s": one["recovery"]["worst"], "repeated_steps": one["repeated_steps"]}
            for name, one in runs.items()
        },
        "costs": {"paramserver": ours["costs"], "DDP": ddp["costs"]},
        "kill_to_step_s": ours["recovery"],
    }


def goodput(quick: bool) -> dict[str, Any]:
    row = _compare(Settings("paramserver", 100_000, dropout=0.1, shuffle=True), 15, QUICK if quick else FULL)
    return row | {
        "settings": {"paramserver": f"{LAUNCH}; warm restarts", "DDP": f"{DDP}; {CHECKPOINTS}"},
    }


def on_hosts(quick: bool) -> dict[str, Any]:
    settings = Settings("paramserver", 100_000, workers=HOSTS, network="emulated")
    with Hosts(HOSTS, mbit=MBIT) as hosts:
        row = _compare(settings, 2, QUICK if quick else FULL, hosts)
    return row | {
        "workload": f"{HOSTS} hosts with links of {MBIT} Mbit/s; {row['workload']}",
        "settings": {
            "paramserver": "paramserver launch --hosts --no-tls with warm restarts and a server on each host (3 "
            "replicas, fsync), DistributedOptimizer with max_grad_norm and track()",
            "DDP": f"one {DDP}, 12 buckets; {CHECKPOINTS}, to a disk that all hosts read without using their links",
        },
    }
