"""What a leader change costs, from every stored run that measured it.

Invariant: no run is left out because its worst case is worse. Must not know: how anything is measured.
"""

from __future__ import annotations

from dataclasses import dataclass
from statistics import median
from typing import Any

from benchmarks.common.markdown import grid
from benchmarks.common.results import stored
from benchmarks.faults import claims
from paramserver.lab.chaos.result import from_json

KILLED = "Leader killed"
LONG_STALL_MS = 750
CHAOS_RUNS = ("chaos_kill_leader", "chaos_handed_over_and_silent", "faults_ours", "chaos_soak")


@dataclass(frozen=True, slots=True)
class Series:
    fault: str
    workload: str
    stalls_ms: list[float]


def series() -> list[Series]:
    kills, silent, drill = ([one for one in from_json(stored(name)).faults if one.valid] for name in CHAOS_RUNS[:3])
    loaded = next(row for row in stored("push_pull-stalls")["rows"] if "kills" in row)
    return [
        Series(KILLED, "small model", [kill["stall_ms"] for kill in stored("failover")["kills"]]),
        Series(KILLED, "chaos", claims.stalls(kills, "kill_leader")),
        Series(KILLED, "chaos, comparison run", claims.stalls(drill, "kill_leader")),
        Series(KILLED, "64 MB model", [kill["stall_ms"] for kill in loaded["kills"]]),
        Series("Leader paused", "chaos", claims.stalls(silent, "pause_leader")),
        Series("Leader's packets dropped", "chaos", claims.stalls(silent, "black_hole")),
        Series("Planned transfer", "chaos", claims.transfers(silent)),
    ]


def failover() -> str:
    rows = (
        [one.fault, one.workload, len(one.stalls_ms), round(median(one.stalls_ms)), round(max(one.stalls_ms))]
        for one in series()
    )
    return "\n".join(grid(("Fault", "Workload", "Samples", "Median stall, ms", "Worst, ms"), rows))


def soak() -> str:
    """The kinds of fault with the longest stalls in the mixed run, and the checks of all chaos runs."""
    kinds: dict[str, Any] = stored("chaos_soak")["summary"]["stall_ms"]
    rows = [[f"`{kind}`", one["n"], round(one["p50"]), round(one["max"])] for kind, one in kinds.items()]
    rows = sorted((row for row in rows if row[-1] > LONG_STALL_MS), key=lambda row: -row[-1])

    def total(key: str) -> int:
        return sum(stored(name)["summary"][key] for name in CHAOS_RUNS)

    checks = (
        f"All stored chaos runs together injected {total('faults')} faults, with {total('lost')} lost updates, "
        f"{total('duplicated')} duplicated updates, {total('stale_reads')} stale reads, {total('hangs')} hangs and "
        f"{total('not_identical')} differences from the weights of a run without faults."
    )
    return "\n".join([*grid(("Fault", "Samples", "Median stall, ms", "Worst, ms"), rows), "", checks])
