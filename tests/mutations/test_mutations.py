"""Checks the mutation catalogue and runs the next six core mutations at each commit. `make mutants` runs all."""

import re
import sys
from dataclasses import replace

import pytest

from tests.mutations import catalogue, runner
from tests.mutations.catalogue import Mutation
from tests.mutations.hazards import KNOWN_BUGS, NOT_YET
from tests.mutations.runner import judge, named_tests, pytest_run, python_for
from tests.sampling import rotated

MUTATIONS = catalogue.load_all()
CORE = [mutation for mutation in MUTATIONS if python_for(mutation.caught_by[0]) == sys.executable]
"""The mutations that need neither PyTorch nor CuPy."""
PER_COMMIT = 6


def test_every_hazard_has_a_mutation() -> None:
    numbers = {mutation.hazard_number for mutation in MUTATIONS}
    assert sorted(set(KNOWN_BUGS) - numbers - set(NOT_YET)) == []
    assert sorted(numbers & set(NOT_YET)) == [], "these hazards have a mutation; remove them from NOT_YET"


def test_each_mutation_runs_within_the_documented_number_of_commits() -> None:
    (period,) = re.findall(r"within (\d+) commits", (catalogue.FOLDER / "README.md").read_text())
    assert len(CORE) <= PER_COMMIT * int(period)


def test_each_mutation_has_the_name_of_its_file() -> None:
    assert [mutation.name for mutation in MUTATIONS] == catalogue.names()


def test_named_tests_exist() -> None:
    """pytest can collect all the named tests, and each mutation names one that CI runs."""
    result = pytest_run(named_tests(CORE), "--collect-only", seconds=60)
    assert result.returncode == 0, result.stdout
    assert [one.name for one in CORE if not any(test in result.stdout for test in one.caught_by)] == []


def test_a_cited_test_must_fail_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the second of a mutation's tests fails. That suffices until the guarantees cite the first."""
    passing, failing = "tests/test_a.py::test_passes[one/two]", "tests/test_a.py::test_fails"
    mutation = replace(MUTATIONS[0], caught_by=(passing, failing))
    monkeypatch.setattr(runner, "first_failure", lambda _, tests, python: (failing if failing in tests else "", ""))
    assert judge(mutation).caught_by == failing
    monkeypatch.setattr(catalogue, "cited_by_guarantees", lambda: {"test_a.py::test_passes", "test_a.py::test_fails"})
    assert not judge(mutation).caught_by


@pytest.mark.timeout(200)
@pytest.mark.parametrize("mutation", rotated(CORE, PER_COMMIT)[:PER_COMMIT], ids=lambda mutation: mutation.name)
def test_mutation_is_caught(mutation: Mutation) -> None:
    """With the bug installed, the tests that the guarantees cite fail, or else any test in `CAUGHT_BY` does."""
    verdict = judge(mutation)
    assert verdict.caught_by, verdict.output
