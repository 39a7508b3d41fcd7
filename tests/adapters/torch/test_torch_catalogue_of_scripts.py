"""Both commands judge the catalogue's PyTorch scripts rightly. CI runs `rehearse` on one script."""

import sys

import pytest

from tests.adapters.forked.python import python
from tests.sampling import rotating
from tests.verdicts.catalogue import check, names

pytestmark = pytest.mark.timeout(600)


@pytest.mark.parametrize("command", ["rehearse", pytest.param("chaos run", marks=pytest.mark.long)])
@pytest.mark.parametrize("name", rotating(names("torch", "run"), 1))
def test_a_script_is_judged_rightly(name, command, tmp_path):
    # A chaos run kills the worker's process group from outside, which needs a real child of the launcher.
    check(name, command, tmp_path, python=python() if command == "rehearse" else sys.executable)
