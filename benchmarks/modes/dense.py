"""The rows for dense models. Modes alternate within each row, so that changes in machine load affect all of them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from benchmarks.modes.workers import BATCH, MODES, Job, Team

COMPUTE_MS = 40.0


def _throughput(team: Team, job: Job, quick: bool) -> dict[str, Any]:
    seconds, runs = (0.5, 1) if quick else (3.0, 3)
    samples: dict[str, list[float]] = {mode: [] for mode in MODES}
    for seed in range(runs):
        for mode, values in samples.items():
            steps = team.run(replace(job, mode=mode, seed=seed, seconds=seconds)).timed_steps
            values.append(round(steps * BATCH / seconds))
    return {"compute_ms": job.compute_ms, "seconds": seconds, "samples": samples}


def straggler(team: Team, quick: bool) -> dict[str, Any]:
    return _throughput(team, Job("", compute_ms=COMPUTE_MS, straggler="fixed"), quick)


def jitter(team: Team, quick: bool) -> dict[str, Any]:
    return _throughput(team, Job("", compute_ms=COMPUTE_MS, straggler="random"), quick)


def cost(team: Team, quick: bool) -> dict[str, Any]:
    return _throughput(team, Job(""), quick)


def accuracy(team: Team, quick: bool) -> dict[str, Any]:
    steps, seeds = (20, 1) if quick else (200, 5)
    samples: dict[str, list[float]] = {mode: [] for mode in MODES}
    for seed in range(1, seeds + 1):
        for mode, values in samples.items():
            values.append(round(100 * team.run(Job(mode, seed, steps)).accuracy, 2))
    return {"steps": steps, "samples": samples}
