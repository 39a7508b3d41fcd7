"""Summarizes how long training stalls after a leader is lost, from the stored run of `make bench-failover`."""

from __future__ import annotations

from statistics import median

from benchmarks.common.markdown import grid, sourced
from benchmarks.common.results import stored
from paramserver.lab.chaos.result import from_json

LABELS = {"kill_leader": "Leader killed", "pause_leader": "Leader frozen", "black_hole": "Leader cut off"}


def stalls_ms(kind: str) -> list[float]:
    faults = from_json(stored("faults_ours")).faults
    return [fault.stall_ms for fault in faults if fault.valid and fault.kind == kind and fault.stall_ms is not None]


def failover() -> str:
    result = stored("faults_ours")
    series = {label: stalls_ms(kind) for kind, label in LABELS.items()}
    rows = ([label, len(own), round(median(own)), round(max(own))] for label, own in series.items() if own)
    checks = (
        "The run had {lost} lost updates, {duplicated} duplicated updates, {stale_reads} stale reads, {hangs} hangs "
        "and {not_identical} differences from the weights of a run without faults."
    ).format(**result["summary"])
    head = ("Fault", "Samples", "Median stall, ms", "Worst, ms")
    return sourced([*grid(head, rows), "", checks], result | {"command": "make bench-failover"})
