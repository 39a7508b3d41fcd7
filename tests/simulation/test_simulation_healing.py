"""A cluster stays itself (I8 one-founding) and keeps its groups safe (I6 healing) in each scripted situation.

Training continues in every run, and stays bit-identical to the reference run.
"""

import pytest

from tests.simulation.scripted_faults import SCRIPTS


def check(name, seed):
    report = SCRIPTS[name].run(seed)
    report.raise_if_failed()
    assert {*SCRIPTS[name].episodes, *SCRIPTS[name].reaches} <= report.counts.keys()


@pytest.mark.parametrize("name", SCRIPTS)
def test_script(name):
    check(name, seed=0)


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("name", SCRIPTS)
def test_script_with_other_timing(name, seed):
    check(name, seed)
