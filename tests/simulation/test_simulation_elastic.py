"""Elastic training on simulated clusters under faults (E1 elastic-ranks).

Workers are killed, often for longer than their lease. Leaders fail and groups are partitioned. Each update must have
exactly the contributors of a view that the metadata group decided. Every worker and replica must be bit-identical to a
NumPy run that averages over those contributors.
"""

import pytest

from tests.simulation.seeds import run_until
from tests.simulation.system_seeds import run_elastic_seed


@pytest.mark.timeout(200)
def test_training_continues_as_workers_join_and_leave() -> None:
    cases = "rank killed", "rank stood still", "contributions of 1 ranks", "contributions of 2 ranks"
    run_until(run_elastic_seed, *cases, times=2)
