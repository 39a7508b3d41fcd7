"""Cuts (consistent pins of all models) on simulated clusters under faults (R4 pinned-step).

A client repeatedly takes cuts and is sometimes killed midway. Leaders fail and groups are partitioned. When the
metadata group decides a cut, no block may be past the cut's version. The cut must include everything that the client
saw before, and reads must be bit-identical to that version.
"""

import pytest

from tests.simulation.seeds import run_until
from tests.simulation.system_seeds import run_cutting_seed

REQUIRED_EVENTS = ("cuts", "model saved", "rate changed")


@pytest.mark.timeout(200)
def test_cut_is_consistent_across_all_groups() -> None:
    run_until(run_cutting_seed, *REQUIRED_EVENTS, times=2)
