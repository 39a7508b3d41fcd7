"""Compares measurements with their targets, and formats the outcome. A target without a measurement is never met."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, TypeAlias

Row: TypeAlias = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Target:
    """The target for one measurement, which `what` describes.

    `at_least` is the required value, or None if there is no requirement. `aim` is a stretch goal. If `less` is true,
    lower values are better, and both are upper limits.
    """

    name: str
    what: str
    at_least: float | None
    aim: float | None
    less: bool = False

    def meets(self, value: float | None, limit: float | None) -> bool | None:
        if value is None or limit is None:
            return None
        return value <= limit if self.less else value >= limit

    def judged(self, value: float | None, note: str = "") -> Row:
        """Return the result row for `value`. Its `met` is None if there is no measurement or no requirement."""
        return {
            "name": self.name,
            "what": self.what,
            "better": "less" if self.less else "more",
            "target": self.at_least,
            "aim": self.aim,
            "value": value,
            "met": self.meets(value, self.at_least),
            "aim_met": self.meets(value, self.aim),
            **({"note": note} if note else {}),
        }


def table(rows: Iterable[Row]) -> list[str]:
    """Return the lines of a Markdown table for rows from `Target.judged`."""
    lines = ["| against | at least | aim | measured | |", "|---|---|---|---|---|"]
    for row in rows:
        sign = "at most " if row["better"] == "less" else ""
        limits = ["" if row[key] is None else sign + number(row[key]) for key in ("target", "aim")]
        value = row.get("note") or number(row["value"])
        lines.append(f"| {row['what']} | {limits[0]} | {limits[1]} | {value} | {_verdict(row)} |")
    return lines


def _verdict(row: Row) -> str:
    if row["met"] is None:
        if row["value"] is None:
            return "not measured"
        return "aim met" if row["aim_met"] else "aim missed"
    return ("met" if row["met"] else "missed") + (", aim too" if row["aim_met"] else "")


def number(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if abs(value) >= 100 or value == int(value) else f"{value:g}"
