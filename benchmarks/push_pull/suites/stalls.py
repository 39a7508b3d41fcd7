"""Measures event loop lag, the time that a server holds the GIL, and the stall after a leader is killed, at full load.

All ranks push and pull without a pause. The first row has no faults. For the second, the leader of a data group is
repeatedly killed with SIGKILL and restarted. The stall is defined in docs/invariants.md (F1 stall).
"""

from __future__ import annotations

import argparse
import statistics
import time
from dataclasses import dataclass
from typing import Any

from benchmarks.common import profile
from benchmarks.failover import caught_up
from benchmarks.overload.watch import Watch
from benchmarks.push_pull import pacing
from benchmarks.push_pull.case import Case
from benchmarks.push_pull.comparing import Found
from benchmarks.push_pull.load import MODEL
from benchmarks.push_pull.ours import OurOptions, Ours
from benchmarks.push_pull.turns import Effort, warm_up
from paramserver.lab import records
from paramserver.lab.final import find_model

LAG_WORKERS = 8
KILL_WORKERS = 2
KILLS = 50
STEPS_BETWEEN = 2
"""The number of steps that every worker completes before a kill, while the server is down, and after it restarts."""
STEP_TIMEOUT_S = 120.0
CATCH_UP_S = 60.0
SAMPLE_S = 0.5
UNLIMITED_STEPS = 1 << 30
"""More steps than any run can take, so that the ranks never wait at the gate."""


@dataclass(frozen=True, slots=True)
class Kill:
    group: int
    node: int
    killed_s: float
    next_s: float
    """The end of the interval in which the stall is measured, just before the server restarts."""


def run(options: argparse.Namespace, effort: Effort) -> Found:
    found = Found()
    model_mb = (options.model_mb or [1 if options.quick else 64])[0]
    kills = options.kills if options.kills is not None else 1 if options.quick else KILLS
    for workers in options.workers or [2 if options.quick else LAG_WORKERS]:
        found.add_row(loop_lag(Case(model_mb=model_mb, workers=workers), effort))
    if kills:
        found.add_row(killed_leaders(Case(model_mb=model_mb, workers=KILL_WORKERS), effort, kills))
    return found


def loop_lag(case: Case, effort: Effort) -> dict[str, Any]:
    """Measure each server's event loop lag while all ranks push for `effort.rounds * effort.seconds` seconds."""
    with Ours(case, OurOptions()) as system:
        assert isinstance(system, Ours)
        warm_up(system, effort.warm_up_mb, effort.settle_s)
        system.gate.grant(UNLIMITED_STEPS)
        watch = Watch(system.cluster)
        begun = watch.sample()
        before = system.taken()
        while watch.samples[-1].t < begun.t + effort.rounds * effort.seconds:
            time.sleep(SAMPLE_S)
            watch.sample()
            system.check()
        seconds, steps = watch.samples[-1].t - begun.t, system.taken() - before
        lag = watch.report(begun.t)["loop_lag_ms"]
        held = gil_seconds_per_gb(system, max(1, round(effort.rounds * effort.seconds)))
    return {
        "what": "loop lag",
        "model_mb": case.model_mb,
        "workers": case.workers,
        "mb_per_s": round(steps * case.step_bytes / seconds / 1e6, 1),
        "loop_lag_ms": lag,
        "loop_lag_p99_ms": max((one["p99"] for one in lag.values() if one["p99"] is not None), default=None),
        "interpreter_held_s_per_gb": held,
    }


def gil_seconds_per_gb(system: Ours, seconds: int) -> float | None:
    """Return the seconds per GB that the busiest server holds the GIL, or None if py-spy collected no samples."""
    before = system.taken()
    servers = {server.name: server.pid for server in system.cluster.servers.values()}
    held_s = max(profile.interpreter_held_s(servers, seconds, system.folder).values())
    moved_gb = (system.taken() - before) * system.case.step_bytes / 1e9
    return round(held_s / moved_gb, 3) if held_s and moved_gb else None


def killed_leaders(case: Case, effort: Effort, count: int) -> dict[str, Any]:
    with Ours(case, OurOptions()) as system:
        assert isinstance(system, Ours)
        warm_up(system, effort.warm_up_mb, effort.settle_s)
        first = system.taken()
        system.gate.grant(UNLIMITED_STEPS)
        await_steps(system, STEPS_BETWEEN)
        kills = [kill_leader(system, number) for number in range(count)]
        ranks = [
            records.Record(
                rank,
                tuple(
                    records.Step(step, one.end_s)
                    for step, one in enumerate(pacing.read(path, first, pacing.taken(path) - first))
                ),
            )
            for rank, path in enumerate(system.records)
        ]
    stalls = [round(records.stall_ms(ranks, kill.killed_s, kill.next_s), 1) for kill in kills]
    return {
        "what": "killed leaders",
        "model_mb": case.model_mb,
        "workers": case.workers,
        "median_stall_ms": round(statistics.median(stalls), 1),
        "worst_stall_ms": max(stalls),
        "median_step_ms": round(records.median_step_s(ranks) * 1000, 1),
        "kills": [
            {"group": kill.group, "node": kill.node, "stall_ms": stall}
            for kill, stall in zip(kills, stalls, strict=True)
        ],
    }


def kill_leader(system: Ours, number: int) -> Kill:
    """Kill a leader, cycling through the groups that store the model. Restart it, and wait until it has caught up."""
    cluster = system.cluster
    groups = sorted({shard.group for shard in find_model(cluster.statuses(), MODEL).shards if shard.blocks})
    group = groups[number % len(groups)]
    node = cluster.leader_of(group)
    server = cluster.servers[node]
    system.children.remove(server)  # Exclude the server from the check for dead processes.
    killed_s = cluster.kill(node)
    await_steps(system, STEPS_BETWEEN)
    next_s = time.monotonic()
    cluster.start_server(node)
    system.children.append(server)
    cluster.wait_for(lambda: caught_up(cluster, node), f"node {node} to catch up", CATCH_UP_S, 0.05)
    await_steps(system, STEPS_BETWEEN)
    return Kill(group, node, killed_s, next_s)


def await_steps(system: Ours, steps: int) -> None:
    """Wait until every rank has taken `steps` more steps."""
    target = system.taken() + steps
    system.wait(lambda: system.taken() >= target, f"step {target}", STEP_TIMEOUT_S)
