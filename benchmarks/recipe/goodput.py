"""The row that compares useful steps per minute with torchrun, DDP and checkpoints, with and without faults."""

from __future__ import annotations

import statistics
import time
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

from benchmarks.recipe.jobs import started
from benchmarks.recipe.settings import DDP, LAUNCH, WORKERS, Settings
from benchmarks.recipe.summary import rounded, summary

WARM_UP_STEPS = 5
WINDOWS = 3
PHASES = ("no faults", "with kills")


@dataclass(frozen=True)
class Size:
    """A run has `WINDOWS` windows of `window_s` without faults, and then `kills` periods that start with a kill."""

    window_s: float
    period_s: float
    kills: int
    intervals: tuple[int, ...]


FULL = Size(window_s=5, period_s=30, kills=3, intervals=(5, 20, 80))
QUICK = Size(window_s=1, period_s=20, kills=1, intervals=(5,))


def _measure(settings: Settings, size: Size) -> dict[str, Any]:
    with started(settings) as job:
        job.await_step(WARM_UP_STEPS)
        marks = [time.monotonic()]
        for index, seconds in enumerate([size.window_s] * WINDOWS + [size.period_s] * size.kills):
            if index >= WINDOWS:
                job.kill_worker(index % WORKERS)
            time.sleep(seconds)
            marks.append(time.monotonic())
            job.check_running()
        records = job.records(0)
    # Only a step with a higher number than all earlier ones is useful.
    reached = [max(one["step"] for one in records if one["time"] <= mark) for mark in marks]
    rates = [60 * (b - a) / (end - start) for (a, start), (b, end) in pairwise(zip(reached, marks, strict=True))]
    phases = zip(PHASES, (rates[:WINDOWS], rates[WINDOWS:]), strict=True)
    return {phase: summary(one, min) | {"mean": rounded(statistics.fmean(one))} for phase, one in phases} | {
        "longest_stall_s": rounded(max(b["time"] - a["time"] for a, b in pairwise(records))),
        "repeated_steps": len(records) - len({one["step"] for one in records}),
    }


def goodput(quick: bool) -> dict[str, Any]:
    size = QUICK if quick else FULL
    settings = Settings("paramserver", 100_000, dropout=0.1, shuffle=True)
    ours = _measure(settings, size)
    ddp = {interval: _measure(replace(settings, system="ddp", interval=interval), size) for interval in size.intervals}
    runs = {"paramserver": ours} | {f"DDP, checkpoint every {interval} steps": one for interval, one in ddp.items()}
    comparison = {}
    for phase in PHASES:
        best, interval = max((one[phase]["mean"], interval) for interval, one in ddp.items())
        if not best:
            raise RuntimeError(f"DDP made no progress ({phase}); run the benchmark on an idle machine")
        mean = ours[phase]["mean"]
        comparison[phase] = {"paramserver": mean, "ddp": best, "interval": interval, "ratio": rounded(mean / best)}
    return {
        "requirement": "report both cases with both systems' settings, also where paramserver is slower",
        "met": True,
        "workload": f"{settings.workload()}; {WINDOWS} windows of {size.window_s:g} s without faults, then "
        f"{size.kills} of {size.period_s:g} s that each start with SIGKILL for one worker",
        "settings": {
            "paramserver": LAUNCH,
            "DDP": f"{DDP}; --monitor-interval 0.1; rank 0 writes synchronous, atomic, fsynced checkpoints of the "
            "weights, optimizer, scheduler and every rank's loader and random state",
        },
        "measurements": {
            f"useful steps per minute, {phase}, {name}": one[phase] for phase in PHASES for name, one in runs.items()
        },
        "comparison": comparison,
        "recovery": {name: {key: one[key] for key in one if key not in PHASES} for name, one in runs.items()},
    }
