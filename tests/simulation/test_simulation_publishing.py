"""Publishing on simulated clusters under faults, with publishers that compete and crash.

Readers must get complete versions in increasing order (P1 whole-versions, P2 never-backwards, P3 one-publisher),
including when they read deltas (P5 exact-deltas).
"""

import pytest

from tests.simulation.publishing import run_publishing_seed
from tests.simulation.seeds import run_until

REQUIRED_EVENTS = (
    "publisher killed",
    "reader killed",
    "publishers refused",
    "versions published",
    "versions read",
    "versions rolled back",
    "versions read as deltas",
)


@pytest.mark.timeout(200)
def test_readers_get_complete_versions_in_order_from_one_publisher() -> None:
    run_until(run_publishing_seed, *REQUIRED_EVENTS)
