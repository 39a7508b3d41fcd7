"""A new cluster serves no worker until it is opened, and never closes again (I7 closed-until-opened).

Training afterwards is bit-identical to the reference run.
"""

from collections import Counter

import pytest

from tests.simulation.closed_clusters import REACHED, StartsClosed


def test_first_seeds_pass_and_reach_every_situation():
    counts = Counter()
    for seed in (0, 2, 3):
        report = StartsClosed(seed).run()
        report.raise_if_failed()
        counts.update(report.counts)
    assert [situation for situation in REACHED if not counts[situation]] == []


@pytest.mark.long
@pytest.mark.parametrize("seed", range(60))
def test_a_closed_cluster_opens_once_despite_faults(seed):
    StartsClosed(seed).run().raise_if_failed()
