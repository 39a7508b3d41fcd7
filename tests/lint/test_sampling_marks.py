"""The marks of tests/sampling.py divide a test's cases between CI and the long suite."""

import os
import re
import subprocess
import sys
from pathlib import Path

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


def test_each_case_runs_either_in_ci_or_in_the_long_suite(tmp_path):
    """CI gets two rotating cases, three of the six combinations, and one of the two tests that share a name."""
    (tmp_path / "test_marked.py").write_text(TESTS)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment["PYTHONPATH"] = str(Path(__file__).parents[2])

    def selected(marks):
        command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--collect-only", "-q", "-m", marks]
        output = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True)
        return re.findall(r"::test_([a-z]+)(\S+)", output)

    in_ci, long = selected("not long"), selected("long")
    assert len(in_ci + long) == len(set(in_ci + long)) == 12
    assert [test for test, _ in in_ci] == ["rotating"] * 2 + ["product"] * 3 + ["shared"]
    assert ("rotating", "[4]") in long
    assert set("abcxy") <= set("".join(case for test, case in in_ci if test == "product"))
