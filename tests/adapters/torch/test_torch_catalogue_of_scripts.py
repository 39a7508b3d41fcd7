"""Both commands judge the catalogue's PyTorch scripts rightly. CI runs one command on one script."""

import itertools
import sys

import pytest

from tests.adapters.forked.python import python
from tests.sampling import rotating
from tests.verdicts.catalogue import COMMANDS, check, names

pytestmark = pytest.mark.timeout(600)


@pytest.mark.parametrize("case", rotating(list(itertools.product(names("torch", "run"), COMMANDS)), 1), ids="-".join)
def test_a_script_is_judged_rightly(case, tmp_path):
    # A chaos run kills the worker's process group from outside, which needs a real child of the launcher.
    check(*case, tmp_path, python=python() if case[1] == "rehearse" else sys.executable)
