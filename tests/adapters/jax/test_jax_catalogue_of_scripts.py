"""Both commands judge the catalogue's JAX scripts rightly. CI runs one command on one script."""

import itertools

import pytest

from tests.sampling import rotating
from tests.verdicts.catalogue import COMMANDS, check, names

pytestmark = pytest.mark.timeout(600)


@pytest.mark.parametrize("case", rotating(list(itertools.product(names("jax"), COMMANDS)), 1), ids="-".join)
def test_a_script_is_judged_rightly(case, tmp_path):
    check(*case, tmp_path)
