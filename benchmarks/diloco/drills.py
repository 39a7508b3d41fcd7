"""Injects the same faults into the DiLoCo of paramserver and of torchft, and measures the cost to healthy workers."""

from __future__ import annotations

import contextlib
import itertools
import signal
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any

from benchmarks.diloco import environment
from benchmarks.diloco.crew import Crew, Plan, Worker
from benchmarks.diloco.crew_ours import Ours
from benchmarks.diloco.crew_torchft import DEFAULTS, EQUAL, Torchft
from benchmarks.diloco.size import Size
from paramserver.lab.cluster import wait_for
from paramserver.processes.errors import DeadlinePassed

WORKERS = 3
LOCAL_STEPS, PACE_S = 10, 0.15
"""Workers mostly sleep, so that other load on the machine has little effect on the length of a round."""
AWAY_S = 10.0
"""How long a stopped worker or a killed coordinator stays down."""
ROUND_S, END_S, POLL_S = 60.0, 75.0, 0.05
KILL, KILL_IN_EXCHANGE, STOP, COORDINATOR = "kill_worker", "kill_worker_in_exchange", "stop_worker", "kill_coordinator"
DRILLS = (KILL, KILL_IN_EXCHANGE, STOP, COORDINATOR)


def ours(size: Size) -> dict[str, Any]:
    return run(size, Ours)


def torchft_equal(size: Size) -> dict[str, Any]:
    return run(size, lambda plan: Torchft(plan, EQUAL))


def torchft_defaults(size: Size) -> dict[str, Any]:
    return run(size, lambda plan: Torchft(plan, DEFAULTS))


def run(size: Size, system: Callable[[Plan], Ours | Torchft]) -> dict[str, Any]:
    plan = Plan(workers=WORKERS, rounds=size.drill_rounds, local_steps=LOCAL_STEPS, pace_s=PACE_S)
    rows = []
    with contextlib.ExitStack() as stack:
        # All processes, including replacements, import PyTorch before the first drill begins.
        crews = {fault: stack.enter_context(system(plan)) for fault in DRILLS[: size.drills]}
        for fault, crew in crews.items():
            for place in (*range(WORKERS), *([0] if fault in (KILL, KILL_IN_EXCHANGE) else [])):
                crew.prepare(place)
        for crew in crews.values():
            crew.await_loaded()
        for fault, crew in crews.items():
            rows.append({"system": crew.name, "fault": fault, **drill(crew, fault)})
            print(rows[-1], file=sys.stderr, flush=True)
            for worker in crew.workers:
                worker.process.kill()
    return {
        "peers": environment.versions(),
        "workers": WORKERS,
        "local_steps": plan.local_steps,
        "pace_ms": round(PACE_S * 1000),
        "away_s": AWAY_S,
        "settings": crew.options,
        "rows": rows,
    }


def drill(crew: Crew, fault: str) -> dict[str, Any]:
    """Inject the fault a third of the way through the run, recover from it, and return the measurements."""
    team = crew.workers[:WORKERS]
    crew.begin(*team)
    victim, others = team[0], team[1:]
    wait_at_most(lambda: len(victim.rounds()) >= crew.plan.rounds // 3, ROUND_S)
    wait_at_most(lambda: victim.unsynced_steps() >= crew.plan.local_steps // 2, ROUND_S)
    fault_s = time.monotonic()
    if fault == COORDINATOR:
        restart = crew.kill_coordinator()
        time.sleep(AWAY_S)
        restart()
    elif fault == STOP:
        victim.process.pause()
        time.sleep(AWAY_S)
        victim.process.resume()
    else:
        if fault == KILL_IN_EXCHANGE:
            victim.signal_in_exchange(signal.SIGKILL)
            wait_at_most(lambda: bool(victim.events("breaking")), ROUND_S)
            fault_s = victim.events("breaking")[0]["at"]
            victim.process.wait(ROUND_S)
        else:
            victim.process.kill()
        wait_at_most(lambda: all(worker.rounds(fault_s) or worker.finished for worker in others), ROUND_S)
        replacement = crew.workers[WORKERS]
        crew.begin(replacement)
        team = [replacement, *others]
    wait_at_most(lambda: all(worker.finished for worker in team), END_S)
    return summarize(crew, team, others, fault_s)


def summarize(crew: Crew, team: list[Worker], others: list[Worker], fault_s: float) -> dict[str, Any]:
    """Return the delay and the lost steps. `others` are the healthy workers, and `fault_s` is the time of the fault."""
    ends = sorted(round_["at"] for worker in others for round_ in worker.rounds())
    round_times = [round_["at"] for round_ in others[0].rounds()]
    usual = statistics.median(after - before for before, after in itertools.pairwise(round_times))
    after = [at for at in ends if at > fault_s]
    gap = after[0] - max(at for at in ends if at <= fault_s) if after else None
    return {
        "usual_round_s": round(usual, 2),
        "round_s": None if gap is None else round(gap, 2),
        "waited_s": None if gap is None else round(max(0.0, gap - usual), 2),
        "watched_s": round(time.monotonic() - fault_s),
        "steps_lost": [crew.steps_lost(worker) for worker in crew.workers],
        "failed": sum(not worker.process.running and not worker.events("end") for worker in team),
        "finished": all(worker.events("end") for worker in team),
        "loss": next((event["loss"] for event in others[0].events("end")), None),
    }


def wait_at_most(condition: Any, timeout_s: float) -> None:
    """Wait for the condition. A timeout is not an error, because the results show what did not happen."""
    try:
        wait_for(condition, "", timeout_s, POLL_S)
    except DeadlinePassed:
        pass
