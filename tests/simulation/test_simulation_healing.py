"""A cluster stays itself (I8 one-founding) and keeps its groups safe (I6 healing) in each scripted situation.

Training continues in every run, and stays bit-identical to the reference run.
"""

import pytest

from tests.simulation.scripted_faults import SCRIPTS
from tests.simulation.seeds import run_until


def check(name, first_seed):
    script = SCRIPTS[name]
    run_until(script.run, (*script.episodes, *script.reaches), seeds=range(first_seed, first_seed + 5))


@pytest.mark.parametrize("name", SCRIPTS)
def test_script(name):
    check(name, first_seed=0)


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("name", SCRIPTS)
def test_script_with_other_timing(name, seed):
    check(name, seed)
