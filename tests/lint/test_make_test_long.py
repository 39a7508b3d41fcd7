"""`make test-long` repeats only what has not passed on the same tree. Its parts here are small mocks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.lint.repositories import commit, enter, write
from tools import changes, long_tests

ROOT = Path(__file__).resolve().parents[2]
TESTS = """
import os, pathlib, pytest

@pytest.mark.parametrize("name", {names})
def test_it(name):
    with open("build/ran", "a") as file:
        print(name, file=file)
    if name == os.environ.get("KILLED"):
        os._exit(9)
    if name == os.environ.get("EDITING"):
        pathlib.Path("new").touch()
    if name == os.environ.get("SKIPPED"):
        pytest.skip()
    assert name != os.environ.get("FAILING")
"""
MAKEFILE = f"""
one two:
\t@'{sys.executable}' -m pytest -p tests.recording test_$@.py $(ARGS) $(OMIT_PASSED)
"""


@pytest.fixture
def root(tmp_path, monkeypatch):
    enter(tmp_path, monkeypatch)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    files = {".gitignore": "build/\n__pycache__/\n.pytest_cache/\n", "Makefile": MAKEFILE, "pytest.ini": ""}
    commit(tmp_path, files | {"test_one.py": TESTS.format(names=list("abc")), "test_two.py": TESTS.format(names=["d"])})
    return tmp_path


def run(*targets, **variables):
    """Return the exit status and the names of the tests that ran."""
    write(Path(), {"build/ran": ""})
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        return long_tests.main(targets), "".join(Path("build/ran").read_text().split())


def test_a_second_run_repeats_only_the_tests_that_have_not_passed(root, capfd):
    """One test fails, pytest dies in another, and one is skipped. The next part still runs."""
    assert run("one", "two", FAILING="a", KILLED="c", SKIPPED="d") == (1, "abcd")
    summary = capfd.readouterr().out.partition("=== Summary\n")[2].splitlines()
    assert summary[:2] == ["FAILED one test_one.py::test_it[a]", "SKIPPED two test_two.py::test_it[d]"]
    rows = [row.split() for row in summary[3:5]]
    assert [" ".join(row[:5] + row[6:]) for row in rows] == ["one 0 1 1 0 FAILED", "two 0 0 0 1 passed"]
    assert run("one", "two") == (0, "acd")
    assert run("one", "two") == (0, "")


def test_results_do_not_count_if_a_file_has_changed_during_the_run(root):
    assert run("two", EDITING="d") == (0, "d")
    (root / "new").unlink()
    assert run("two") == (0, "d")


def test_a_part_without_tests_fails(root):
    assert run("two", ARGS="-k nothing") == (1, "")


def test_each_commit_change_and_option_has_its_own_results(root, monkeypatch):
    def directory():
        return long_tests.directory_for(changes.fingerprint(root), ["one"])

    seen = [directory()]
    for change in (
        lambda: commit(root, {}),
        lambda: write(root, {"untracked": "1"}),
        lambda: write(root, {"untracked": "2"}),
        lambda: write(root, {"test_one.py": ""}),
        (root / "test_one.py").unlink,
        lambda: monkeypatch.setenv("ARGS", "--no-forks"),
        lambda: monkeypatch.setenv("PARAMSERVER_TEST_SAMPLE", "7"),
    ):
        change()
        assert directory() not in seen
        seen.append(directory())
    write(root, {"build/ignored": ""})
    assert directory() == seen[-1]


def test_the_makefile_runs_every_part_with_the_options_that_resume_it():
    text = (ROOT / "Makefile").read_text()
    names = text.partition("tools.long_tests $(addprefix long-,")[2].partition(")")[0].split()
    parts = [line.removesuffix(":") for line in text.splitlines() if line.startswith("long-")]
    assert parts == [f"long-{name}" for name in names] != []
    command = ["make", "--dry-run", *parts, "OMIT_PASSED=--resumed"]
    lines = subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True).splitlines()
    assert [(line.count("-m pytest"), line.split()[-1]) for line in lines] == [(1, "--resumed")] * len(parts)
