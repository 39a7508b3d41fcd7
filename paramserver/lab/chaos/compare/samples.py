"""Writes every sample of a comparison as CSV: one row per fault, and one per run for its step time."""

from __future__ import annotations

import csv
import io

from paramserver.lab.chaos.compare import measures
from paramserver.lab.chaos.compare.settings import DEFAULT, Comparison
from paramserver.lab.chaos.report.look import outcome

NO_FAULT = "none"
OF_A_FAULT = (
    "kind", "repetition", "target", "stall_ms", "recovery_stall_ms", "redundancy_ms", "reads_unavailable_ms",
    "writes_unavailable_ms", "leader_changes",
)  # fmt: skip


def samples(comparison: Comparison) -> str:
    out, keys = io.StringIO(), comparison.keys
    writer = csv.writer(out, lineterminator="\n")
    writer.writerow(map(_inert, ["setting", *keys, "seed", "begun", "file", *OF_A_FAULT, "outcome", "step_ms"]))
    for setting in comparison.all:
        for seed, run in setting.runs.items():
            rows: list[list[object]] = [
                [*(getattr(one, name) for name in OF_A_FAULT), outcome(one), None] for one in run.faults
            ]
            rows.append([NO_FAULT, *[None] * (len(OF_A_FAULT) - 1), run.verdict, measures.step_ms(run)])
            values = [setting.values.get(key, DEFAULT) for key in keys]
            writer.writerows(
                map(_inert, [setting.name, *values, seed, run.begun, setting.files[seed], *row]) for row in rows
            )
    return out.getvalue()


def _inert(cell: object) -> object:
    """Keep a spreadsheet from evaluating text as a formula."""
    return f"'{cell}" if isinstance(cell, str) and cell.startswith(("=", "+", "-", "@", "\t", "\r")) else cell
