"""Measures useful steps per minute, without faults and with kills. A round runs each system once."""

from __future__ import annotations

import time
from dataclasses import replace
from itertools import pairwise
from typing import Any

from benchmarks.recipe import failures
from benchmarks.recipe.goodput import WARM_UP_STEPS, Size, analyze, run_with_kills
from benchmarks.recipe.jobs import TIMEOUT_S, Job, started
from benchmarks.recipe.settings import Settings
from benchmarks.recipe.summary import rounded, summary
from paramserver.lab.cluster import wait_for

SIZE = Size(period_s=30, kills=2)
WITHOUT_FAULTS_S = 30


def _without_faults(job: Job) -> dict[str, Any]:
    """Observe a job before its first kill, because Run stores more often after a restart."""
    first = len(job.records(0))
    time.sleep(WITHOUT_FAULTS_S)
    all_records = job.records(0)
    records = all_records[first:]
    return {
        "no faults": rounded(60 * (len(records) - 1) / (records[-1]["time"] - records[0]["time"])),
        "lag_s": summary([record["time"] - all_records[max(0, record["durable"] - 1)]["time"] for record in records]),
        "pause_s": summary([b["pause_s"] for a, b in pairwise(records) if a["pause_s"] != b["pause_s"]]),
    }


def _measure(settings: Settings, seed: int) -> dict[str, Any]:
    with started(settings) as job:
        job.await_step(WARM_UP_STEPS)
        if settings.system != "ddp":
            wait_for(lambda: job.output().count("has a standby") >= settings.workers, "the standbys", TIMEOUT_S)
        overrides = _without_faults(job) if settings.system == "run" else {}
        if overrides:  # The windows measure a series of failures, so they begin after its first kill.
            job.kill_worker(0)
            job.await_step(job.records(0)[-1]["step"] + 3)
        result = analyze(*run_with_kills(job, SIZE, seed))
    rates = {phase: result[phase]["mean"] for phase in ("no faults", "with kills")}
    if settings.system == "ddp":
        # Without faults, DDP's checkpoints are not counted. With kills, it gets the better of its measured rate and
        # the rate that is calculated for its best interval.
        best = max(rates["with kills"], failures.ddp(result["costs"], SIZE.period_s)[0])
        overrides = {"no faults": rounded(60 / result["costs"]["step_s"]), "with kills": rounded(best)}
    return result | rates | overrides | {"interval": settings.interval}


def _round(settings: Settings, intervals: dict[Any, int], number: int) -> dict[str, Any]:
    order = list(intervals)[:: -1 if number % 2 else 1]
    return {one: _measure(replace(settings, system=one, interval=intervals[one]), number) for one in order}


def gpt(number: int) -> dict[str, Any]:
    return _round(Settings("run", 100_000, dropout=0.1, shuffle=True), {"ddp": 15, "run": 0, "dcp": 45}, number)
