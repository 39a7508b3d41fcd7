"""CI runs another known bug of the PyTorch integration at each commit. `make mutants` runs all of them."""

import pytest

from tests.adapters.forked.python import python
from tests.mutations import catalogue
from tests.mutations.runner import judge
from tests.sampling import rotated

MUTATIONS = [one for one in catalogue.load_all() if one.caught_by[0].startswith("tests/adapters/torch/")]


@pytest.mark.timeout(200)
@pytest.mark.parametrize("mutation", rotated(MUTATIONS, 1)[:1], ids=lambda one: one.name)
def test_torch_mutation_is_caught(mutation):
    """With the bug installed, one of its tests fails. They run in a process that has already imported PyTorch."""
    verdict = judge(mutation, python=python())
    assert verdict.caught_by, verdict.output
