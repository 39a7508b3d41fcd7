"""Measures elastic training, in which workers die, join late or leave. Also replays a run from its list of rounds.

Every worker samples from the entire text, because any worker may disappear.
"""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from typing import Any

from benchmarks.diloco.member import LOCAL_STEPS, WORKERS
from benchmarks.diloco.size import Size
from benchmarks.diloco.team import END_S, ROUND_S, Team, worst_ms
from paramserver.lab.cluster import Cluster
from paramserver.processes.child import Child

GRACE_S = 1.0
EXAMPLE = Path(__file__).parents[2] / "examples/diloco_numpy.py"
DIGEST = re.compile(r"^version (\d+), digest (\w+)$", re.MULTILINE)


def run(size: Size) -> dict[str, Any]:
    rows = []
    with Cluster() as cluster:
        cluster.await_leaders(range(len(cluster.addresses) + 1))
        for seed in range(size.seeds):
            row = {"seed": seed, **{variant: train(cluster, seed, size) for variant, train in VARIANTS.items()}}
            rows.append(row)
            print(row, file=sys.stderr, flush=True)
        replay_result = run_and_replay(cluster, size.steps // LOCAL_STEPS)
    return {"grace_s": GRACE_S, "steps": size.steps, "rows": rows, "replay": replay_result}


def all_four(cluster: Cluster, seed: int, size: Size) -> dict[str, Any]:
    team = Team(cluster, f"four-{seed}", seed=seed, steps=size.steps, grace_s=GRACE_S, parts=1)
    team.begin()
    return summarize(team, range(WORKERS))


def killed(cluster: Cluster, seed: int, size: Size) -> dict[str, Any]:
    """Train with four workers, and kill one halfway."""
    team = Team(cluster, f"three-{seed}", seed=seed, steps=size.steps, grace_s=GRACE_S, parts=1)
    team.begin()
    team.until("round", size.steps // LOCAL_STEPS // 2)
    team.workers[-1].process.kill()
    return summarize(team, range(WORKERS - 1))


def joined_and_left(cluster: Cluster, seed: int, size: Size) -> dict[str, Any]:
    """Train with two workers, and add two more for the middle third of the run."""
    rounds = size.steps // LOCAL_STEPS
    team = Team(cluster, f"two-{seed}", seed=seed, steps=size.steps, grace_s=GRACE_S, parts=1, places=[0, 1])
    start_joiners = team.prepare([2, 3], joins="later", leaves_at=rounds * 2 // 3)
    team.begin()
    team.until("round", rounds // 3)
    start_joiners()
    return summarize(team, range(WORKERS))


def summarize(team: Team, workers: range) -> dict[str, Any]:
    staying = [team.workers[index] for index in workers]
    ends = [worker.await_result() for worker in staying]
    members = {event["round"]: event["members"] for event in staying[0].events("round")}
    return {
        "loss": ends[0]["loss"],
        "worst_ms": worst_ms(staying),
        "rounds_by_members": {str(count): list(members.values()).count(count) for count in sorted({*members.values()})},
    }


VARIANTS = {"all_four": all_four, "killed": killed, "came_and_left": joined_and_left}


# --- Replaying a run of the NumPy example


def run_and_replay(cluster: Cluster, rounds: int) -> dict[str, Any]:
    """Run the example while one worker is killed and another joins. Check that a replay gives the same weights."""
    arguments = [cluster.endpoints, "--rounds", rounds]
    workers = [start_example(cluster, f"first {number}", *arguments) for number in range(3)]
    await_round(cluster, workers[0], rounds // 3)
    workers[2].kill()
    workers.append(start_example(cluster, "late joiner", *arguments))
    end, digest = await_result(workers[0])
    listed = cluster.command("model", "rounds", "diloco-numpy", "--json")
    path = cluster.folder / "rounds.json"
    path.write_text(listed.stdout)
    members = {len(round_["members"]) for round_ in json.loads(listed.stdout)["rounds"]}
    replay_result = await_result(start_example(cluster, "replay", "--replay", path))
    return {"rounds": end, "members": sorted(members), "same_digest": replay_result == (end, digest)}


def start_example(cluster: Cluster, name: str, *arguments: object) -> Child:
    command = [sys.executable, str(EXAMPLE), *map(str, arguments)]
    return cluster.start_child(name, command, {"OPENBLAS_NUM_THREADS": "1"})


def await_round(cluster: Cluster, worker: Child, round_: int) -> None:
    cluster.wait_for(lambda: f"round {round_}:" in worker.output(), f"round {round_} of the example", ROUND_S)


def await_result(worker: Child) -> tuple[int, str]:
    """Wait for the example to exit, and return the version and digest of its final weights."""
    if worker.wait(END_S):
        raise RuntimeError(f"{worker.name} failed:\n{worker.last_words()}")
    match = DIGEST.findall(worker.output())[-1]
    return int(match[0]), match[1]
