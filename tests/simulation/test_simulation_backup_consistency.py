"""Cuts (consistent pins of all models) on simulated clusters under faults (R4 pinned-step).

A client repeatedly takes cuts and is sometimes killed midway. Leaders fail and groups are partitioned. When the
metadata group decides a cut, no block may be past the cut's version. The cut must include everything that the client
saw before, and reads must be bit-identical to that version.
"""

from collections import Counter

import pytest

from tests.simulation.system_seeds import run_cutting_seed

REQUIRED_EVENTS = ("cuts", "model saved", "rate changed")


@pytest.mark.timeout(200)
def test_cut_is_consistent_across_all_groups() -> None:
    """Four seeds pass. Together they include more than ten cuts, as well as saves and learning rate changes."""
    counts: Counter[str] = Counter()
    for seed in (1, 4, 8, 10):
        report = run_cutting_seed(seed)
        report.raise_if_failed()
        counts.update(report.counts)
    assert counts["cuts"] > 10
    assert not [what for what in REQUIRED_EVENTS if not counts[what]], counts
