"""Cuts of everything, on simulated clusters under faults (R4 pinned-step).

Somebody takes them again and again, and dies in the middle of it; leaders go, groups are cut off. In each cut that is
answered no block anywhere was past the version that is in it when group 0 decided it, so all groups stood still
together; what the client had seen before is in it; and what is read is that version, bit by bit.
"""

from collections import Counter

import pytest

from paramserver.lab.simulation.system import run_cutting_seed

MET = ("cuts", "model saved", "rate changed")


@pytest.mark.timeout(200)
def test_all_groups_stand_still_together_for_a_cut() -> None:
    counts: Counter[str] = Counter()
    for seed in (1, 4, 8, 10):
        report = run_cutting_seed(seed)
        report.raise_if_failed()
        counts.update(report.counts)
    assert counts["cuts"] > 10
    assert not [what for what in MET if not counts[what]], counts
