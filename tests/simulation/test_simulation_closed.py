"""A new cluster serves no worker until it is opened, and never closes again (I7 closed-until-opened).

Training afterwards is bit-identical to the reference run.
"""

import pytest

from tests.simulation.closed_clusters import REACHED, StartsClosed
from tests.simulation.seeds import run_until


def test_first_seeds_pass_and_reach_every_situation():
    run_until(lambda seed: StartsClosed(seed).run(), *REACHED, times=2)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(60))
def test_a_closed_cluster_opens_once_despite_faults(seed):
    StartsClosed(seed).run().raise_if_failed()
