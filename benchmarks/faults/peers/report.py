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
SAID = {
    KILL_SERVER: "Server killed",
    PAUSE_SERVER: "Server paused for {pause_s:g} s",
    KILL_WORKER: "Worker killed",
}


def from_chaos(result: dict[str, Any]) -> list[Row]:
    """Ours as episodes of the drill; what was invalid there is left out."""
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
    found: list[Row] = ([] if ours is None else from_chaos(ours)) + result["episodes"]
    return found


def page(result: dict[str, Any], ours: dict[str, Any] | None) -> str:
    every = episodes(result, ours)
    head = ("System", "Runs", "Script sees", "Median (worst) stall, ms", "Lost updates", "Duplicated", "Resumes")
    lines = []
    for fault in KINDS:
        rows = (
            [name, len(found), sees(found), stall(found), lost(found), twice(found), goes_on(found)]
            for name, found in grouped(fault, every)
        )
        lines += [f"### {heading(fault, result)}", "", *grid(head, rows), ""]
    lines += [f"Not run: {name}: `{how}`." for name, how in result["missing"].items()]
    lines += [f"Invalid: {one['peer']}, {one['fault']}, seed {one['seed']}." for one in every if "invalid" in one]
    # The other systems' runs execute no paramserver code, so the version that matters is that of our own run.
    versions = result["versions"] | {"paramserver": (ours or result)["versions"]["paramserver"]}
    return "\n".join([*lines, source(result | {"peers": {}, "versions": versions})])


def heading(fault: str, result: dict[str, Any]) -> str:
    return SAID[fault].format(**result["settings"])


def grouped(fault: str, episodes: Iterable[Row]) -> list[tuple[str, list[Row]]]:
    found: dict[str, list[Row]] = {}
    for one in episodes:
        if one["fault"] == fault and "invalid" not in one:
            found.setdefault(one["peer"], []).append(one)
    return list(found.items())


# --- cells


def sees(found: Sequence[Row]) -> str:
    parts = []
    for seen, count in Counter(one["seen"] for one in found).most_common():
        what = Counter(one["what"] for one in found if one["seen"] == seen and one["what"])
        said = {NOTHING: "nothing", ERROR: "an error", HANG: "a hang", ENDED: "termination"}[seen]
        if what:
            text = what.most_common(1)[0][0].partition(":")[0]
            said = f"`{escaped(text)}`"
        parts.append(said + (f" ({count} of {len(found)})" if count < len(found) else ""))
    return ", ".join(parts)


def escaped(text: str) -> str:
    """For a cell: what an error says may hold anything."""
    return "".join(one if one.isprintable() and one not in "|`<>" else " " for one in text)


def stall(found: Sequence[Row]) -> str:
    times = [one["stall_ms"] for one in found if one["stall_ms"] is not None]
    return f"{median(times):,.0f} ({max(times):,.0f})" if times else "permanent"


def lost(found: Sequence[Row]) -> str:
    if all(one["restarted"] for one in found):
        redone = [one["steps_redone"] for one in found]
        return f"{span(redone)} steps repeated"
    if all(one["lost"] is None for one in found):
        return "all"
    known = [one["lost"] for one in found if one["lost"] is not None]
    return span(known) + ("" if len(known) == len(found) else f"; all in {len(found) - len(known)} of {len(found)}")


def twice(found: Sequence[Row]) -> str:
    known = [one["duplicated"] for one in found if one["duplicated"] is not None]
    return span(known) if known else "-"


def goes_on(found: Sequence[Row]) -> str:
    if all(one["restarted"] for one in found):
        return "from a checkpoint"
    count = sum(one["goes_on"] for one in found)
    return {len(found): "automatically", 0: "no"}.get(count, f"{count} of {len(found)}")


def span(values: Sequence[int]) -> str:
    """Of one run: all alike, or from and to."""
    low, high = min(values), max(values)
    return f"{low}" if low == high else f"{low} to {high}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("result", type=Path)
    parser.add_argument("--ours", type=Path, metavar="FILE", help="what `paramserver chaos run` wrote")
    options = parser.parse_args()
    ours = None if options.ours is None else json.loads(options.ours.read_text())
    print(page(json.loads(options.result.read_text()), ours))


if __name__ == "__main__":
    main()
