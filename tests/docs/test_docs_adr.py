"""Tests for the numbering of the architecture decision records in docs/adr."""

import re
from pathlib import Path

DIRECTORY = Path(__file__).resolve().parents[2] / "docs" / "adr"


def test_decision_numbers_are_unique_and_match_the_headings() -> None:
    """No two file names share a number, and each page's heading starts with the number in its file name."""
    names = sorted(page.name for page in DIRECTORY.glob("*.md") if page.name != "README.md")
    numbers = [int(name.split("-")[0]) for name in names]
    assert len(numbers) == len(set(numbers))
    for name in names:
        heading = (DIRECTORY / name).read_text().splitlines()[0]
        assert re.match(rf"# {int(name.split('-')[0])}\. \S", heading), f"{name} begins with {heading!r}"
