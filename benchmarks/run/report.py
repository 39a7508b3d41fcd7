"""Turns the stored results into the tables of docs/benchmarks/run.md. It does not need PyTorch."""

from __future__ import annotations

from statistics import fmean, median
from typing import Any

from benchmarks.common.markdown import grid, source

LARGE = ("three_hosts", "three_hosts_async_save")


def _rounds(result: dict[str, Any], row: str) -> list[dict[str, Any]]:
    return list(result["rows"].get(row, {}).values())


def _failures(rounds: list[dict[str, Any]], kind: str, key: str, unit: str = " s") -> str | None:
    values = [failure[key] for one in rounds for failure in one.get(kind, ())]
    return f"{fmean(values):.1f}{unit} ({max(values):.0f}{unit})" if values else None


def _large_speed(rounds: list[dict[str, Any]]) -> str | None:
    return f"{fmean(one['speed'] for one in rounds):.3f}" if rounds else None


def _column(rounds: list[dict[str, Any]]) -> dict[str, str | None]:
    def middle(key: str, text: str, unit: float = 1) -> str | None:
        values = [one[key] / unit for one in rounds if key in one]
        return text.format(median(values)) if values else None

    cells = {
        "Runs": str(len(rounds)),
        "Speed without faults": _large_speed(rounds),
        "Pause for a copy": middle("pause_s", "{:.2f} s"),
        "Steps between copies": middle("interval", "{:.0f}"),
    }
    for kind, name in ("worker", "Killed worker"), ("host", "Lost host"):
        cells[f"{name}: samples"] = str(sum(len(one.get(kind, ())) for one in rounds))
        cells[f"{name}: cost"] = _failures(rounds, kind, "cost_s")
        cells[f"{name}: time to restart"] = _failures(rounds, kind, "restart_s")
        cells[f"{name}: steps repeated"] = _failures(rounds, kind, "repeated", "")
    return cells | {
        "Launchers' memory, in total": middle("copies_bytes", "{:.1f} GB", 1e9),
        "SIGTERM until the step is durable": middle("sigterm_s", "{:.1f} s"),
        "Plain write and fsync of the state": middle("write_s", "{:.1f} s"),
    }


def large(result: dict[str, Any]) -> str:
    columns = [_column(_rounds(result, row)) for row in ("one_machine", *LARGE)]
    head = ["", "`Run`, one machine", "`Run`, three hosts", "`async_save`, three hosts"]
    table = grid(head, ([name, *(one[name] for one in columns)] for name in columns[0]))
    return "\n".join([*table, "", source(result)])
