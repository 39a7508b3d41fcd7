"""Training in rounds on simulated clusters under faults, while members join, leave, stall, die and return.

Each update must have exactly the members and weights of the roster that the metadata group decided. Every member and
replica must be bit-identical to a NumPy run (E2 roster-first, E3 ready-has-seen, E4 lost-members, E5 round-weights, E6
late-members, E8 excluded-members).
"""

from collections import Counter

import pytest

from tests.simulation.system_seeds import run_rounds_seed

REQUIRED_EVENTS = (
    "rank killed",
    "rank stood still",
    "roster made again",
    "member left",
    "contributions that counted",
    "late contributions",
    "excluded members",
)


@pytest.mark.timeout(200)
def test_rounds_continue_as_members_join_and_leave() -> None:
    """Seven seeds pass. Together they include killed, stalled, late and excluded members, and a recomputed roster."""
    counts: Counter[str] = Counter()
    for seed in (1, 3, 7, 15, 28, 48, 64):  # In the last two, a lost member reached only some blocks.
        report = run_rounds_seed(seed)
        report.raise_if_failed()
        counts.update(report.counts)
    assert not [what for what in REQUIRED_EVENTS if not counts[what]], counts
