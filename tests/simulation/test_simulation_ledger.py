"""A simulated ledger keeps every acknowledged command through crashes, network faults and disk corruption.

A failure prints the seed, the violation, the planned faults and the end of the trace. Reproduce it with `paramserver
sim replay SEED`.
"""

import pytest

from paramserver.consensus.simulation.plans import WEIGHTS
from paramserver.consensus.simulation.run import run_seed
from tests.sampling import sample
from tests.simulation.seeds import run_until

REQUIRED_EVENTS = (
    "snapshots written",
    "snapshots sent",
    "restored from snapshots",
    "entries recovered",
    "healed some nodes first",
    "client: no answer",
    "client: Refused",
    "client: Unknown",
)


@pytest.mark.parametrize("seed", sample(range(6), 1))
def test_first_seeds_pass(seed: int) -> None:
    run_seed(seed).raise_if_failed()


@pytest.mark.long
@pytest.mark.timeout(300)
def test_seeds_pass_and_cover_every_fault() -> None:
    counts = run_until(run_seed, *(kind.value for kind in WEIGHTS), *REQUIRED_EVENTS, times=2, seeds=range(300))
    assert not counts["histories undecided"]
