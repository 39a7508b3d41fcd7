"""Writes the HTML report of a chaos run. The report includes charts if matplotlib is installed."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

from paramserver.lab.chaos.report.page import NO_PICTURES, page
from paramserver.lab.chaos.result import ChaosResult


def write(result: ChaosResult, path: Path) -> str:
    """Write the report. Return a notice for the user if the charts were left out, and otherwise ""."""
    if find_spec("matplotlib") is None:
        path.write_text(page(result, ()), encoding="utf-8")
        return NO_PICTURES
    from paramserver.lab.chaos.report.pictures import drawn

    path.write_text(page(result, drawn(result)), encoding="utf-8")
    return ""
