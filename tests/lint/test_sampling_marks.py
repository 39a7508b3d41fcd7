"""The marks of tests/sampling.py divide a test's cases between CI and the long suite."""

import os
import re
import subprocess
import sys
from pathlib import Path

from tests import sampling

TESTS = """
import pytest

@pytest.mark.rotating(2)
@pytest.mark.parametrize("value", [1, 2, 3, pytest.param(4, marks=pytest.mark.long)])
def test_rotating(value): ...

@pytest.mark.each_value
@pytest.mark.parametrize("letter", ["a", "b", "c"])
@pytest.mark.parametrize("options", [{}, {"x": 1}], ids=["x", "y"])
def test_product(letter, options): ...

@pytest.mark.rotating(1, among="both")
def test_shared_first(): ...

@pytest.mark.rotating(1, among="both")
def test_shared_second(): ...
"""


def selected(directory, marks, turn=0):
    (directory / "test_marked.py").write_text(TESTS)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment |= {"PYTHONPATH": str(Path(__file__).parents[2]), sampling.TURN_VARIABLE: str(turn)}
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--collect-only", "-q", "-m", marks]
    output = subprocess.check_output(command, cwd=directory, env=environment, text=True)
    return re.findall(r"::test_([a-z]+)(\S+)", output)


def test_each_case_runs_either_in_ci_or_in_the_long_suite(tmp_path):
    """CI gets two rotating cases, three of the six combinations, and one of the two tests that share a name."""
    in_ci, long = selected(tmp_path, "not long"), selected(tmp_path, "long")
    assert len(in_ci + long) == len(set(in_ci + long)) == 12
    assert [test for test, _ in in_ci] == ["rotating"] * 2 + ["product"] * 3 + ["shared"]
    assert ("rotating", "[4]") in long
    assert set("abcxy") <= set("".join(case for test, case in in_ci if test == "product"))


def test_consecutive_commits_run_all_marked_cases(tmp_path):
    ran = {*selected(tmp_path, "not long", 7), *selected(tmp_path, "not long", 8)}
    assert {case for test, case in ran if test != "product"} == {"[1]", "[2]", "[3]", "_first", "_second"}


def test_every_value_runs_within_its_period(monkeypatch):
    ran = set()
    for turn in range(1000, 1004):
        monkeypatch.setenv(sampling.TURN_VARIABLE, str(turn))
        ran |= {case.values[0] for case in sampling.rotating(range(10), 3) if not case.marks}
    assert ran == set(range(10))
