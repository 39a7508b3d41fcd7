"""Writes the HTML report of a chaos run or of a comparison. A report includes charts if matplotlib is installed."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

from paramserver.lab.chaos.compare.cost import Assumptions
from paramserver.lab.chaos.compare.samples import samples
from paramserver.lab.chaos.compare.settings import Comparison
from paramserver.lab.chaos.report.comparison import comparison
from paramserver.lab.chaos.report.page import NO_PICTURES, page
from paramserver.lab.chaos.result import ChaosResult

PAGE, SAMPLES = "comparison.html", "samples.csv"


def write(result: ChaosResult, path: Path) -> str:
    """Write the report. Return a notice for the user if the charts were left out, and otherwise ""."""
    if find_spec("matplotlib") is None:
        path.write_text(page(result, ()), encoding="utf-8")
        return NO_PICTURES
    from paramserver.lab.chaos.report.pictures import drawn

    path.write_text(page(result, drawn(result)), encoding="utf-8")
    return ""


def write_comparison(compared: Comparison, assumed: Assumptions, html: Path | None, directory: Path | None) -> str:
    """Write the page to `html`, and also the charts and the samples to `directory`. Return a notice like `write`."""
    pictures, notice = {}, NO_PICTURES
    if find_spec("matplotlib") is not None:
        from paramserver.lab.chaos.report.comparison_pictures import drawn

        pictures, notice = drawn(compared, assumed), ""
    text = comparison(compared, assumed, pictures)
    if html is not None:
        html.write_text(text, encoding="utf-8")
    if directory is not None:
        (directory / PAGE).write_text(text, encoding="utf-8")
        (directory / SAMPLES).write_text(samples(compared), encoding="utf-8", errors="backslashreplace")
        for name, picture in pictures.items():
            (directory / name).write_bytes(picture.svg)
    return notice
