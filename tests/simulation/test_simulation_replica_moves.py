"""The complete simulated system during replica moves, drains, node replacements and leadership transfers.

Despite crashes and partitions, every update must apply exactly once, and every replica must be bit-identical to the
reference run.
"""

import pytest

from tests.simulation.seeds import run_until
from tests.simulation.system_seeds import run_reshaped_seed


@pytest.mark.long
@pytest.mark.timeout(600)
def test_moved_replicas_match_reference_run() -> None:
    run_until(run_reshaped_seed, "wish to move granted", "wish to drain granted", "wish to transfer granted")


def test_the_same_seed_gives_the_same_run() -> None:
    assert run_reshaped_seed(0).trace_hash == run_reshaped_seed(0).trace_hash
