"""Both commands judge the catalogue's JAX scripts rightly. CI runs `rehearse` on one script."""

import pytest

from tests.sampling import rotating
from tests.verdicts.catalogue import check, names

pytestmark = pytest.mark.timeout(600)


@pytest.mark.parametrize("command", ["rehearse", pytest.param("chaos run", marks=pytest.mark.long)])
@pytest.mark.parametrize("name", rotating(names("jax"), 1))
def test_a_script_is_judged_rightly(name, command, tmp_path):
    check(name, command, tmp_path)
