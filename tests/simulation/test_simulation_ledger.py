"""A simulated ledger keeps every acknowledged command through crashes, network faults and disk corruption.

A failure prints the seed, the violation, the planned faults and the end of the trace. Reproduce it with `paramserver
sim replay SEED`.
"""

from collections import Counter

import pytest

from paramserver.consensus.simulation.plans import WEIGHTS
from paramserver.consensus.simulation.run import run_seed
from tests.sampling import sample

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


@pytest.mark.parametrize("seed", sample(range(6), 1, pytest.mark.slow))
def test_first_seeds_pass(seed: int) -> None:
    run_seed(seed).raise_if_failed()


@pytest.mark.long
@pytest.mark.timeout(300)
def test_seeds_pass_and_cover_every_fault() -> None:
    """All 60 seeds pass. Together they include every kind of fault and acknowledge more than 5,000 commands."""
    counts: Counter[str] = Counter()
    acknowledged = terms = 0
    for seed in range(60):
        report = run_seed(seed)
        report.raise_if_failed()
        counts.update(report.counts)
        counts.update(report.faults)
        acknowledged += report.acknowledged
        terms += report.terms
    assert acknowledged > 5000
    assert terms > 150
    missing = [what for what in (*(kind.value for kind in WEIGHTS), *REQUIRED_EVENTS) if not counts[what]]
    assert not missing, counts
    assert not counts["histories undecided"]
