"""Workers that die for good, that come later and leave; and a run had again from its list of rounds.

Each draws from the whole text, as workers do that nobody can count on.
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
            row = {"seed": seed, **{way: trained(cluster, seed, size) for way, trained in WAYS.items()}}
            rows.append(row)
            print(row, file=sys.stderr, flush=True)
        again = replayed(cluster, size.steps // LOCAL_STEPS)
    return {"grace_s": GRACE_S, "steps": size.steps, "rows": rows, "replay": again}


def all_four(cluster: Cluster, seed: int, size: Size) -> dict[str, Any]:
    team = Team(cluster, f"four-{seed}", seed=seed, steps=size.steps, grace_s=GRACE_S, parts=1)
    team.begin()
    return found(team, range(WORKERS))


def killed(cluster: Cluster, seed: int, size: Size) -> dict[str, Any]:
    """One of four, at half time."""
    team = Team(cluster, f"three-{seed}", seed=seed, steps=size.steps, grace_s=GRACE_S, parts=1)
    team.begin()
    team.until("round", size.steps // LOCAL_STEPS // 2)
    team.workers[-1].process.kill()
    return found(team, range(WORKERS - 1))


def came(cluster: Cluster, seed: int, size: Size) -> dict[str, Any]:
    """Two workers; two more for the middle third."""
    rounds = size.steps // LOCAL_STEPS
    team = Team(cluster, f"two-{seed}", seed=seed, steps=size.steps, grace_s=GRACE_S, parts=1, places=[0, 1])
    let_in = team.prepare([2, 3], joins="later", leaves_at=rounds * 2 // 3)
    team.begin()
    team.until("round", rounds // 3)
    let_in()
    return found(team, range(WORKERS))


def found(team: Team, workers: range) -> dict[str, Any]:
    staying = [team.workers[one] for one in workers]
    ends = [worker.ended() for worker in staying]
    members = {one["round"]: one["members"] for one in staying[0].told("round")}
    return {
        "loss": ends[0]["loss"],
        "worst_ms": worst_ms(staying),
        "rounds_by_members": {str(count): list(members.values()).count(count) for count in sorted({*members.values()})},
    }


WAYS = {"all_four": all_four, "killed": killed, "came_and_left": came}


# --- the example, as its page says


def replayed(cluster: Cluster, rounds: int) -> dict[str, Any]:
    """Two workers, a third that is killed, a fourth that comes later. The list of rounds gives the same weights."""
    to_go = [cluster.endpoints, "--rounds", rounds]
    first = [example(cluster, f"first {number}", *to_go) for number in range(3)]
    until(cluster, first[0], rounds // 3)
    first[2].kill()
    first.append(example(cluster, "came later", *to_go))
    end, digest = ended(first[0])
    listed = cluster.command("model", "rounds", "diloco-numpy", "--json")
    path = cluster.folder / "rounds.json"
    path.write_text(listed.stdout)
    members = {len(one["members"]) for one in json.loads(listed.stdout)["rounds"]}
    again = ended(example(cluster, "again", "--replay", path))
    return {"rounds": end, "members": sorted(members), "same_digest": again == (end, digest)}


def example(cluster: Cluster, name: str, *words: object) -> Child:
    line = [sys.executable, str(EXAMPLE), *map(str, words)]
    return cluster.start_child(name, line, {"OPENBLAS_NUM_THREADS": "1"})


def until(cluster: Cluster, worker: Child, round_: int) -> None:
    cluster.wait_for(lambda: f"round {round_}:" in worker.output(), f"round {round_} of the example", ROUND_S)


def ended(worker: Child) -> tuple[int, str]:
    if worker.wait(END_S):
        raise RuntimeError(f"{worker.name} failed:\n{worker.last_words()}")
    said = DIGEST.findall(worker.output())[-1]
    return int(said[0]), said[1]
