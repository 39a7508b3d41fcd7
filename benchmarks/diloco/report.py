"""What the results of `benchmarks.diloco` say: targets and whether they are met, tables.

Owns the targets, and how results are shown. `python -m tools.tables write` puts the tables into the documentation. Must
not know: how anything is measured.
"""

from __future__ import annotations

import json
import statistics
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, TypeAlias

from benchmarks.common import targets as common
from benchmarks.common.markdown import grid, provenance
from benchmarks.common.targets import Row, Target, number

Part: TypeAlias = dict[str, Any]
NO_RESULT = "No result of a quiet run is stored yet; `make bench-diloco` makes one."
FLOAT_BYTES = 4
ROUND_MS_MAX = 2000
"""The grace, and a second."""
TARGETS = {
    "loss": (
        Target("as_every_step", "mean loss in rounds, times that of exchanging every step", 1.02, None, less=True),
        Target("at_better_rates", "the same, each at the better of two rates (first seed)", 1.02, None, less=True),
        Target("over_alone", "mean loss of one worker alone, less that of four in rounds", 0.08, None),
        Target("int8", "mean loss in int8, times that in fp32", 1.01, None, less=True),
        Target("bytes", "bytes pushed every step in fp32, times those of rounds in int8", 190, None),
    ),
    "kill": (
        Target("leader_killed", "a leader killed in each round: ms, the worst round", 250, None, less=True),
        Target("same_digest", "the same: 1 if the weights are those of a run without kills", 1, None),
    ),
    "elastic": (
        Target("killed_round", "a worker killed for good: ms, the worst round", ROUND_MS_MAX, None, less=True),
        Target("killed_loss", "the same: mean loss, times that with all four", 1.03, None, less=True),
        Target("came_round", "two workers, four, two: ms, the worst round", ROUND_MS_MAX, None, less=True),
        Target("came_loss", "the same: mean loss, times that with all four", 1.03, None, less=True),
        Target("replay", "a run replayed from its list of rounds: 1 if the weights are the same", 1, None),
    ),
    "thin": (Target("local_share", "part of the time in local steps, on links of 10 Mbit/s", 0.95, None),),
    "torchft": (
        Target("worker_s", "a killed worker: s that the others wait", ROUND_MS_MAX / 1000, None, less=True),
        Target("worker_steps", "the same: local steps that others lose", 0, None, less=True),
        Target("leader_s", "a killed leader: s that workers wait", 0.25, None, less=True),
        Target("leader_steps", "the same: local steps lost", 0, None, less=True),
    ),
}


def load(path: Path) -> Part | None:
    return json.loads(path.read_text(encoding="utf-8")) if path.exists() else None


def result(parts: Mapping[str, Part], quick: bool) -> Part:
    """All that is stored."""
    ordered = {name: parts[name] for name in TARGETS if name in parts}
    found = figures(ordered)
    return {
        "benchmark": "diloco",
        "quick": quick,
        "parts": ordered,
        "figures": found,
        # A share of bytes depends on no machine; how well the others do is seen in the figures.
        "ratios": {f"diloco_{one['name']}": one["value"] for one in found if one["name"] in ("bytes", "local_share")},
    }


def figures(parts: Mapping[str, Part]) -> list[Row]:
    """Each target of the parts that were run, and what was measured."""
    values: dict[str, float | None] = {}
    for name, part in parts.items():
        values |= VALUES[name](part)
    return [target.judged(values[target.name]) for name in parts for target in TARGETS[name]]


# --- figures


def mean(rows: Iterable[Row], way: str, key: str = "loss") -> float:
    return statistics.fmean(row[way][key] for row in rows)


def of_loss(part: Part) -> dict[str, float | None]:
    rows = part["rows"]
    rounds = mean(rows, "rounds")
    return {
        "as_every_step": round(rounds / mean(rows, "every_step"), 4),
        "at_better_rates": round(better_rate(part, "rounds") / better_rate(part, "every_step"), 4),
        "over_alone": round(mean(rows, "alone") - rounds, 3),
        "int8": round(mean(rows, "rounds_int8") / rounds, 4),
        "bytes": round(mean(rows, "every_step", "pushed_bytes") / mean(rows, "rounds_int8", "pushed_bytes"), 1),
    }


def better_rate(part: Part, way: str) -> float:
    return min(float(part["rows"][0][way]["loss"]), float(part["faster"][way]))


def of_kill(part: Part) -> dict[str, float | None]:
    return {"leader_killed": part["worst_ms"], "same_digest": float(part["same_digest"])}


def of_elastic(part: Part) -> dict[str, float | None]:
    found: dict[str, float | None] = {"replay": float(part["replay"]["same_digest"])}
    for name, way in (("killed", "killed"), ("came", "came_and_left")):
        found[f"{name}_round"] = max(row[way]["worst_ms"] for row in part["rows"])
        found[f"{name}_loss"] = round(mean(part["rows"], way) / mean(part["rows"], "all_four"), 4)
    return found


def of_thin(part: Part) -> dict[str, float | None]:
    return {"local_share": max(row["local_share"] for row in part["rows"])}


def of_torchft(part: Part) -> dict[str, float | None]:
    ours = [row for row in part["rows"] if row["system"] == "paramserver"]
    workers = [row for row in ours if row["fault"].startswith("kill_worker")]
    leaders = [row for row in ours if row["fault"] == "kill_coordinator"]
    return {
        "worker_s": max((row["waited_s"] for row in workers), default=None),
        "worker_steps": max((sum(row["steps_lost"][1 : part["workers"]]) for row in workers), default=None),
        "leader_s": max((row["waited_s"] for row in leaders), default=None),
        "leader_steps": max((sum(row["steps_lost"]) for row in leaders), default=None),
    }


VALUES = {"loss": of_loss, "kill": of_kill, "elastic": of_elastic, "thin": of_thin, "torchft": of_torchft}


# --- tables


WAYS = {
    "every_step": "every step, fp32",
    "rounds": "in rounds, fp32",
    "rounds_int8": "in rounds, int8",
    "alone": "one worker alone",
}
COMING = {
    "all_four": "four",
    "killed": "four, one killed at half time",
    "came_and_left": "two, four, two",
}
SAID = {
    "kill_worker": "worker killed between two exchanges",
    "kill_worker_in_exchange": "worker killed in an exchange",
    "stop_worker": "worker stopped for {away_s:g} s",
    "kill_coordinator": "leader or lighthouse killed, back after {away_s:g} s",
}


def page(found: Part | None) -> str:
    if found is None:
        return NO_RESULT
    lines = common.table(found["figures"])
    for name, part in found["parts"].items():
        lines += ["", f"### {TITLES[name]}", "", *TABLES[name](part), "", provenance(part)]
        if "note" in part:
            lines.append(part["note"])
    return "\n".join(lines)


def learned(part: Part) -> list[str]:
    """Bytes of one worker: all of them send and receive as much."""
    rows = []
    for way, said in WAYS.items():
        moved = [
            None if way == "alone" else round(mean(part["rows"], way, key) / part["workers"] / 1e6, 1)
            for key in ("pushed_bytes", "received_bytes")
        ]
        losses = [row[way]["loss"] for row in part["rows"]]
        rows.append([said, round(statistics.fmean(losses), 3), f"{min(losses)} to {max(losses)}", *moved])
    head = ("exchange", "loss, mean", "seeds", "a worker pushes, MB", "receives, MB")
    faster = part["faster"]
    said = (
        f"{part['steps']:,} steps of Adam with a rate of {part['rate']:g}, {part['local_steps']} between exchanges. "
        f"That rate suits rounds: with {faster['rate']:g} exchanging every step comes to {faster['every_step']}, and "
        f"rounds to {faster['rounds']} (first seed)."
    )
    return [*grid(head, rows), "", said]


def killed(part: Part) -> list[str]:
    same = "the same weights as without" if part["same_digest"] else "other weights than without"
    return [f"{len(part['kills'])} kills, {part['within_the_round']} of them before the round's weights came; {same}."]


def elastic(part: Part) -> list[str]:
    rows = []
    for way, said in COMING.items():
        losses = round(mean(part["rows"], way), 3)
        worst = max(row[way]["worst_ms"] for row in part["rows"])
        counts = part["rows"][0][way]["rounds_by_members"]
        rows.append([said, losses, worst, ", ".join(f"{rounds} of {count}" for count, rounds in counts.items())])
    return grid(("workers", "loss, mean", "worst round, ms", "rounds of so many members (first seed)"), rows)


def thin(part: Part) -> list[str]:
    head = ("exchange", "part of the time in local steps", "a round, s", "a worker sends in it, MB", "loss")
    keys = ("way", "local_share", "round_s", "sent_mb", "loss")
    return [*grid(head, ([row[key] for key in keys] for row in part["rows"])), "", f"{_paced(part)}."]


def beside(part: Part) -> list[str]:
    settings = ", ".join(f"{name} {value:g}" for name, value in part["settings"].items())
    return [*drills(part), "", f"{_paced(part)}; torchft with {settings}."]


def drills(part: Part) -> list[str]:
    """A row a fault, a column a system."""
    systems = list(dict.fromkeys(row["system"] for row in part["rows"]))
    found = {(row["fault"], row["system"]): cost(row, part["workers"]) for row in part["rows"]}
    faults = dict.fromkeys(row["fault"] for row in part["rows"])
    rows = [[SAID[fault].format(**part), *(found[fault, system] for system in systems)] for fault in faults]
    return grid(("the others wait; local steps lost", *systems), rows)


def cost(row: Row, workers: int) -> str:
    """The first worker is the one that was hit; one that was started again comes after the others."""
    waited = f"over {row['watched_s']} s" if row["waited_s"] is None else f"{number(row['waited_s'])} s"
    ended = "" if row["finished"] else "; not all workers finished"
    first, *others = row["steps_lost"]
    if row["fault"] == "kill_coordinator":
        return f"{waited}; {first + sum(others)}{ended}"
    again = sum(others[workers - 1 :])
    return f"{waited}; its own {first + again}, others' {sum(others[: workers - 1])}{ended}"


def _paced(part: Part) -> str:
    return f"{part['workers']} workers, {part['local_steps']} local steps of {part['pace_ms']} ms between two exchanges"


TITLES = {
    "loss": "Loss and bytes",
    "kill": "A leader killed in each round",
    "elastic": "Workers that come and go",
    "thin": "Links of 10 Mbit/s",
    "torchft": "Beside torchft",
}
TABLES = {"loss": learned, "kill": killed, "elastic": elastic, "thin": thin, "torchft": beside}
