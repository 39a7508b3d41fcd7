"""Rounds whose members join, leave, stall, die and come back, on simulated clusters under faults (E2 roster-first, E3
ready-has-seen, E4 lost-members, E5 round-weights, E6 late-members, E8 excluded-members).

Each update has exactly the members of the roster that group 0 decided for that round, each counts with its weight, and
every member and replica has the bits of a plain numpy run.
"""

from collections import Counter

import pytest

from paramserver.lab.simulation.system import run_rounds_seed

MET = (
    "rank killed",
    "rank stood still",
    "roster made again",
    "member left",
    "contributions that counted",
    "late contributions",
    "excluded members",
)


@pytest.mark.timeout(200)
def test_members_come_and_go_and_rounds_go_on() -> None:
    counts: Counter[str] = Counter()
    for seed in (1, 3, 7, 15, 28, 48, 64):  # in the last two only some blocks had a member that was lost
        report = run_rounds_seed(seed)
        report.raise_if_failed()
        counts.update(report.counts)
    assert not [what for what in MET if not counts[what]], counts
