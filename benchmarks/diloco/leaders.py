"""Compares a run without faults with the same run in which a leader is killed during every round's exchange."""

from __future__ import annotations

import time
from typing import Any

from benchmarks.diloco.member import LOCAL_STEPS
from benchmarks.diloco.size import Size
from benchmarks.diloco.team import Team, rounds_ms
from paramserver.lab.cluster import Cluster

PACE_S = 2.0
"""The minimum duration of a round. It is long enough for a killed server to restart before the next exchange."""
DELAY_STEP_S = 0.01
DELAYS = 4
"""The number of different delays, in multiples of DELAY_STEP_S, between the start of an exchange and the kill."""


def run(size: Size) -> dict[str, Any]:
    steps = size.kills * LOCAL_STEPS
    with Cluster() as cluster:
        groups = range(len(cluster.addresses) + 1)
        cluster.await_leaders(groups)
        reference = Team(cluster, "calm", steps=steps)
        reference.begin()
        expected = {worker.await_result()["digest"] for worker in reference.workers}
        team = Team(cluster, "killed", steps=steps, pace_s=PACE_S)
        team.begin()
        kills = [kill_leader(cluster, team, number, groups) for number in range(size.kills)]
        digests = {worker.await_result()["digest"] for worker in team.workers}
        ends = {event["round"]: event["at"] for event in team.workers[0].events("round")}
        took_ms = rounds_ms(team.workers)
        return {
            "kills": [{**kill, "round_ms": took_ms[kill["round"] + 1]} for kill in kills],
            "within_the_round": sum(kill["at"] < ends[kill["round"] + 1] for kill in kills),
            "worst_ms": max(took_ms.values()),
            "same_digest": expected == digests and len(digests) == 1,
        }


def kill_leader(cluster: Cluster, team: Team, number: int, groups: range) -> dict[str, Any]:
    """Kill a leader in round `number`, cycling through the groups. Restart it, and wait until all groups have
    leaders.
    """
    group = groups[number % len(groups)]
    for worker in range(len(team.workers)):
        team.until("soon", number, worker)
    node = cluster.leader_of(group)
    team.let_contribute(number)
    time.sleep(DELAY_STEP_S * (number % DELAYS))
    killed = cluster.kill(node)
    cluster.start_server(node)
    cluster.await_leaders(groups)
    return {"round": number, "group": group, "at": killed}
