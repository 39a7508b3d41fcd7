"""Checks the mutation catalogue and runs every sixth mutation. `make mutants` runs all of them."""

from collections import Counter

import pytest

from tests.mutations import catalogue
from tests.mutations.catalogue import Mutation
from tests.mutations.hazards import KNOWN_BUGS, NOT_YET
from tests.mutations.runner import judge, named_tests, pytest_run

MUTATIONS = catalogue.load_all()
SLICE = MUTATIONS[::6]


def test_every_hazard_has_a_mutation() -> None:
    numbers = {mutation.hazard_number for mutation in MUTATIONS}
    assert sorted(set(KNOWN_BUGS) - numbers - set(NOT_YET)) == []
    assert sorted(numbers & set(NOT_YET)) == [], "these hazards have a mutation; remove them from NOT_YET"


def test_names_are_unique() -> None:
    assert [name for name, count in Counter(mutation.name for mutation in MUTATIONS).items() if count > 1] == []


def test_named_tests_exist() -> None:
    """Every mutation names at least one test, and pytest can collect all the named tests."""
    assert [mutation.name for mutation in MUTATIONS if not mutation.caught_by] == []
    result = pytest_run("--collect-only", *named_tests(MUTATIONS), seconds=60)
    assert result.returncode == 0, result.stdout


@pytest.mark.slow
@pytest.mark.timeout(200)
@pytest.mark.parametrize("mutation", SLICE, ids=lambda mutation: mutation.name)
def test_mutation_is_caught(mutation: Mutation) -> None:
    """With the bug installed, at least one test in the mutation's `CAUGHT_BY` list fails."""
    verdict = judge(mutation)
    assert verdict.caught_by, verdict.output
