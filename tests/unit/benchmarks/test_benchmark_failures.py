"""The recipe benchmark's analysis, on simulated runs whose costs are known."""

from __future__ import annotations

import pytest

from benchmarks.recipe import failures
from benchmarks.recipe.goodput import analyze


def simulated(step_s, restart_s, interval=0, save_s=0.0):
    """One rank that is killed about every 30 s. Without an interval, it loses only the step in progress."""
    kills, records, now_s, step, saved, pid = (
        [5 + 30.037 * number + number % 7 for number in range(200)],
        [],
        0.0,
        0,
        0,
        0,
    )
    while now_s < 6010:
        saving_s = save_s if interval and (step + 1) % interval == 0 else 0.0
        now_s += step_s + saving_s
        if pid < len(kills) and now_s > kills[pid]:
            now_s, step, pid = kills[pid] + restart_s, saved if interval else step, pid + 1
            continue
        records.append({"step": step, "pid": pid, "time": now_s, "save_s": saving_s})
        step += 1
        saved = step if saving_s else saved
    return analyze([records], kills, [1.0, 6001.0])


def test_costs_from_one_run_predict_other_checkpoint_intervals():
    """The costs from a run with a checkpoint every 12 steps predict the best interval, and its throughput within 4%."""
    costs = simulated(0.5, 6, interval=12, save_s=0.4)["costs"]
    assert costs == pytest.approx({"step_s": 0.5, "save_s": 0.4, "restart_s": 6.25}, rel=0.05)
    rate, interval = failures.ddp(costs, 30)
    rates = {candidate: simulated(0.5, 6, candidate, 0.4)["with kills"]["mean"] for candidate in (2, interval, 40)}
    assert max(rates, key=rates.get) == interval
    assert rate == pytest.approx(rates[interval], rel=0.04)


def test_analysis_finds_recovery_time():
    assert simulated(0.6, 0.4)["recovery"]["worst"] == pytest.approx(1.0)
