"""Tests that docs/faults.md and the chaos table in tests/matrix.md match the implemented fault kinds."""

from __future__ import annotations

import re
from pathlib import Path

from paramserver.lab.chaos.faults import all_kinds
from paramserver.lab.chaos.plan_file import parse
from paramserver.lab.chaos.suites import SUITES

DOCUMENT = Path(__file__).resolve().parents[2] / "docs" / "faults.md"
INDEX = Path(__file__).resolve().parents[1] / "matrix.md"
ON_REAL_PROCESSES = {1, 2, 3, 7, *range(10, 14), *range(15, 20), *range(21, 24), 26, 27, 28, 29, 31, 32}
"""The numbered faults that need a chaos kind, or a reason why they have none."""


def rows() -> dict[int, tuple[set[str], str]]:
    """Map each fault number in the chaos table to its chaos kinds and its note."""
    text = INDEX.read_text()
    table = text[text.index("| # | chaos kinds |") :].split("\n\n")[0].splitlines()[2:]
    by_number = {}
    for line in table:
        number, kinds, more = (cell.strip() for cell in line.strip("|").split("|"))
        by_number[int(number)] = (set(re.findall(r"`(\w+)`", kinds)), more)
    return by_number


def test_every_process_fault_is_in_the_full_suite_or_has_a_reason() -> None:
    """Each row of the chaos table lists runnable kinds from the full suite, or explains why it has none."""
    assert set(rows()) >= ON_REAL_PROCESSES
    for number, (kinds, more) in rows().items():
        assert kinds or more, f"row {number}: lists neither a chaos kind nor a reason"
        assert kinds <= {entry.kind for entry in SUITES["full"].faults}, f"row {number}"
        assert all(not all_kinds()[kind].why_not for kind in kinds), f"row {number}"


def test_kinds_and_table_name_the_same_rows() -> None:
    """The fault numbers that a chaos kind declares are exactly the table rows that list that kind."""
    for name, kind in all_kinds().items():
        named = {number for number, (kinds, _) in rows().items() if name in kinds}
        assert named == (set() if kind.why_not else set(kind.rows)), name


def test_the_manual_names_every_kind() -> None:
    named = set(re.findall(r"`(\w+)`", DOCUMENT.read_text()))
    assert [name for name, kind in all_kinds().items() if not kind.why_not and name not in named] == []


def test_example_fault_plan_parses() -> None:
    import tomllib

    (shown,) = re.findall(r"```toml\n(.*?)```", DOCUMENT.read_text(), re.S)
    assert [entry.kind for entry in parse(tomllib.loads(shown)).faults] == ["kill_leader", "delay"]
