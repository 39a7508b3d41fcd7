"""Print tables that compare the peers' fault drills with a run of `paramserver chaos run`.

    python -m benchmarks.faults.peers.report PEERS.json --ours CHAOS.json

`python -m tools.tables write` puts the tables into the documentation.
"""

from __future__ import annotations

import argparse
import json
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import median
from typing import Any, TypeAlias

from benchmarks.common.markdown import grid, source
from benchmarks.faults.peers.judge import ENDED, ERROR, HANG, NOTHING
from benchmarks.faults.peers.system import KILL_SERVER, KILL_WORKER, KINDS, PAUSE_SERVER

Row: TypeAlias = dict[str, Any]
OURS = "paramserver"
OUR_KINDS = {"kill_leader": KILL_SERVER, "pause_leader": PAUSE_SERVER, "kill_worker": KILL_WORKER}
HEADINGS = {
    KILL_SERVER: "Server killed",
    PAUSE_SERVER: "Server paused for {pause_s:g} s",
    KILL_WORKER: "Worker killed",
}


def from_chaos(result: dict[str, Any]) -> list[Row]:
    """Convert the valid faults of a `paramserver chaos run` result to episode rows."""
    rows = []
    for fault in result["faults"]:
        if fault["kind"] in OUR_KINDS and not fault["invalid"]:
            error = fault["error"] if fault["error"] != "none" else None
            rows.append(
                {
                    "peer": OURS,
                    "fault": OUR_KINDS[fault["kind"]],
                    "seen": HANG if fault["hang"] else ERROR if error else NOTHING,
                    "what": error,
                    "after_ms": None,
                    "goes_on": not fault["hang"],
                    "restarted": False,
                    "stall_ms": fault["stall_ms"],
                    "acknowledged": None,
                    "lost": fault["lost"],
                    "duplicated": fault["duplicated"],
                    "steps_redone": None,
                }
            )
    return rows


def episodes(result: dict[str, Any], ours: dict[str, Any] | None) -> list[Row]:
    runs: list[Row] = ([] if ours is None else from_chaos(ours)) + result["episodes"]
    return runs


def page(result: dict[str, Any], ours: dict[str, Any] | None) -> str:
    all_episodes = episodes(result, ours)
    head = ("System", "Runs", "Script sees", "Median (worst) stall, ms", "Lost updates", "Duplicated", "Resumes")
    lines = []
    for fault in (kind for kind in KINDS if grouped(kind, result["episodes"])):
        rows = (
            [name, len(runs), sees(runs), stall(runs), lost(runs), duplicated(runs), goes_on(runs)]
            for name, runs in grouped(fault, all_episodes)
        )
        lines += [f"### {heading(fault, result)}", "", *grid(head, rows), ""]
    lines += [conditions(result), ""]
    lines += [f"Not run: {name}: `{how}`." for name, how in result["missing"].items()]
    lines += [
        f"Invalid: {one['peer']}, {one['fault']}, seed {one['seed']}." for one in all_episodes if "invalid" in one
    ]
    # Report the paramserver version from our own run, because the other systems' runs execute no paramserver code.
    versions = result["versions"] | {"paramserver": (ours or result)["versions"]["paramserver"]}
    return "\n".join([*lines, source(result | {"peers": {}, "versions": versions})])


def conditions(result: dict[str, Any]) -> str:
    """Return a sentence on whether the systems competed for the machine."""
    if (jobs := result["settings"]["jobs"]) == 1:
        return "Each system ran alone on the machine."
    return f"The other systems ran {jobs} at a time and paramserver ran alone, which favors paramserver."


def heading(fault: str, result: dict[str, Any]) -> str:
    return HEADINGS[fault].format(**result["settings"])


def grouped(fault: str, episodes: Iterable[Row]) -> list[tuple[str, list[Row]]]:
    runs: dict[str, list[Row]] = {}
    for one in episodes:
        if one["fault"] == fault and "invalid" not in one:
            runs.setdefault(one["peer"], []).append(one)
    return list(runs.items())


# --- Table cells, each of which summarizes the episodes of one system and fault


def sees(runs: Sequence[Row]) -> str:
    """Describe what the training script observed, such as an error or a hang."""
    parts = []
    for seen, count in Counter(run["seen"] for run in runs).most_common():
        what = Counter(run["what"] for run in runs if run["seen"] == seen and run["what"])
        label = {NOTHING: "nothing", ERROR: "an error", HANG: "a hang", ENDED: "termination"}[seen]
        if what:
            text = what.most_common(1)[0][0].partition(":")[0]
            label = f"`{escaped(text)}`"
        parts.append(label + (f" ({count} of {len(runs)})" if count < len(runs) else ""))
    return ", ".join(parts)


def escaped(text: str) -> str:
    """Replace the characters of an error message that would break a Markdown table."""
    return "".join(one if one.isprintable() and one not in "|`<>" else " " for one in text)


def stall(runs: Sequence[Row]) -> str:
    times = [run["stall_ms"] for run in runs if run["stall_ms"] is not None]
    return f"{median(times):,.0f} ({max(times):,.0f})" if times else "permanent"


def lost(runs: Sequence[Row]) -> str:
    if all(run["restarted"] for run in runs):
        redone = [run["steps_redone"] for run in runs]
        return f"{span(redone)} steps repeated"
    if all(run["lost"] is None for run in runs):
        return "all"
    known = [run["lost"] for run in runs if run["lost"] is not None]
    return span(known) + ("" if len(known) == len(runs) else f"; all in {len(runs) - len(known)} of {len(runs)}")


def duplicated(runs: Sequence[Row]) -> str:
    known = [run["duplicated"] for run in runs if run["duplicated"] is not None]
    return span(known) if known else "-"


def goes_on(runs: Sequence[Row]) -> str:
    """Describe whether and how training resumed."""
    if all(run["restarted"] for run in runs):
        return "from a checkpoint"
    count = sum(run["goes_on"] for run in runs)
    return {len(runs): "automatically", 0: "no"}.get(count, f"{count} of {len(runs)}")


def span(values: Sequence[int]) -> str:
    """Format the values as a range, or as one number if all are equal."""
    low, high = min(values), max(values)
    return f"{low}" if low == high else f"{low} to {high}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("result", type=Path)
    parser.add_argument("--ours", type=Path, metavar="FILE", help="the result of `paramserver chaos run`")
    options = parser.parse_args()
    ours = None if options.ours is None else json.loads(options.ours.read_text())
    print(page(json.loads(options.result.read_text()), ours))


if __name__ == "__main__":
    main()
