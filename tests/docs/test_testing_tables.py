"""Tests that the documentation cites only existing tests.

tests/matrix.md must also cover every fault and invalid input, and each guarantee must name its test.
"""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from tests.mutations import catalogue

TESTS = Path(__file__).resolve().parents[1]
DOCUMENT = TESTS / "matrix.md"
MANUAL = TESTS.parent / "docs"

FAULT_ROWS = {*range(1, 16), *range(17, 28), 29, 31, 33, 34, 35}
"""Faults 16, 28 and 32 are listed only with the chaos runs."""
BAD_INPUT = {*range(1, 10), *range(11, 27)}
_NAMED = re.compile(r"`(test_\w+\.py)::(test_\w+)`")


@cache
def names_in(path: Path) -> frozenset[str]:
    """Names of test functions, found without importing the file."""
    nodes = ast.walk(ast.parse(path.read_text()))
    return frozenset(node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))


@cache
def files() -> dict[str, Path]:
    paths = sorted(TESTS.rglob("test_*.py"))
    assert len({path.name for path in paths}) == len(paths), "names of test files are unique"
    return {path.name: path for path in paths}


def exists(file: str, test: str) -> bool:
    return file in files() and test in names_in(files()[file])


def table(title: str) -> list[list[str]]:
    """Return the rows of the first table after the given heading or line, without the header row."""
    lines = DOCUMENT.read_text().splitlines()
    (start,) = [number for number, line in enumerate(lines) if line.removeprefix("## ") == title]
    rows: list[list[str]] = []
    for line in lines[start:]:
        if line.startswith("|"):
            rows.append([cell.strip() for cell in line.strip("|").split(" | ")])
        elif rows:
            break
    return rows[2:]


def numbered(title: str) -> Iterator[tuple[int, list[str]]]:
    for row in table(title):
        number = re.match(r"\d+", row[0])
        assert number is not None, row
        yield int(number.group()), row[1:]


def test_every_test_that_the_document_names_exists() -> None:
    named = _NAMED.findall(DOCUMENT.read_text())
    assert len(named) > 200
    assert [f"{file}::{test}" for file, test in named if not exists(file, test)] == []


@pytest.mark.parametrize(
    ("title", "rows"),
    [("Faults", FAULT_ROWS), ("Invalid input", BAD_INPUT)],
    ids=["faults", "bad input"],
)
def test_every_row_has_tests(title: str, rows: set[int]) -> None:
    cells_by_number = dict(numbered(title))
    assert set(cells_by_number) == rows
    assert [number for number, cells in cells_by_number.items() if not _NAMED.search(cells[-1])] == []


def test_every_test_that_a_mutation_names_exists() -> None:
    named = {test for mutation in catalogue.load_all() for test in mutation.caught_by}
    assert named
    parts = {test: (Path(test.partition("::")[0]).name, re.split(r"::|\[", test)[1:2]) for test in named}
    assert [test for test, (file, name) in sorted(parts.items()) if name and not exists(file, name[0])] == []


def test_the_manual_cites_only_existing_tests() -> None:
    cited = [(page.name, *test) for page in MANUAL.rglob("*.md") for test in _NAMED.findall(page.read_text())]
    assert [(page, file, test) for page, file, test in cited if not exists(file, test)] == []


def test_every_guarantee_names_its_tests() -> None:
    """The last cell of a row holds only citations that the test above checks. Only a non-promise may have none."""
    promised, not_promised = (MANUAL / "guarantees.md").read_text().split("## What is not promised")
    for text, allowed in ((promised, {"Test"}), (not_promised, {"Test", "None"})):
        cells = re.findall(r"^\| .+ \| (.*) \|$", text, re.MULTILINE)
        assert len(cells) > 1
        assert {one for cell in cells for one in cell.split(", ") if not _NAMED.fullmatch(one)} <= allowed


def test_every_test_of_a_guarantee_has_a_mutation() -> None:
    """To add a promise, write a bug that breaks it. The runner of mutations then requires this very test to fail."""
    with_mutation = {catalogue.citation(test) for mutation in catalogue.load_all() for test in mutation.caught_by}
    cited = catalogue.cited_by_guarantees()
    assert cited
    assert sorted(cited - with_mutation) == []
