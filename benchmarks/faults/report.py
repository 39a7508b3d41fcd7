"""Summarizes how long training stalls after a leader change, over every stored run that measured it."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import median

from benchmarks.common.markdown import grid, sourced
from benchmarks.common.results import stored
from paramserver.lab.chaos.result import from_json

KILLED, PAUSED, CUT_OFF = "Leader killed", "Leader frozen", "Leader cut off"
SMALL = "small model"
CHAOS_RUNS = ("chaos_kill_leader", "chaos_handed_over_and_silent", "faults_ours")


@dataclass(frozen=True, slots=True)
class Series:
    fault: str
    workload: str
    stalls_ms: list[float]


def series() -> list[Series]:
    faults = [fault for name in CHAOS_RUNS for fault in from_json(stored(name)).faults if fault.valid]
    loaded = next(row for row in stored("push_pull-stalls")["rows"] if "kills" in row)
    transfers = [stall for fault in faults for stall in fault.parameters.get("stalls_ms", ())]

    def stalls(kind: str) -> list[float]:
        return [fault.stall_ms for fault in faults if fault.kind == kind and fault.stall_ms is not None]

    return [
        Series(KILLED, SMALL, stalls("kill_leader")),
        Series(KILLED, f"{loaded['model_mb']} MB model", [kill["stall_ms"] for kill in loaded["kills"]]),
        Series(PAUSED, SMALL, stalls("pause_leader")),
        Series(CUT_OFF, SMALL, stalls("black_hole")),
        Series("Planned transfer", SMALL, transfers),
    ]


def failover() -> str:
    rows = (
        [item.fault, item.workload, len(item.stalls_ms), round(median(item.stalls_ms)), round(max(item.stalls_ms))]
        for item in series()
    )

    def total(key: str) -> int:
        return sum(stored(name)["summary"][key] for name in CHAOS_RUNS)

    checks = (
        f"The runs of the small model had {total('lost')} lost updates, {total('duplicated')} duplicated updates, "
        f"{total('stale_reads')} stale reads, {total('hangs')} hangs and {total('not_identical')} differences from the "
        "weights of a run without faults."
    )
    head = ("Fault", "Workload", "Samples", "Median stall, ms", "Worst, ms")
    return sourced([*grid(head, rows), "", checks], stored(CHAOS_RUNS[0]) | {"command": "make bench-failover"})
