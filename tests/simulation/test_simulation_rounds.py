"""Training in rounds on simulated clusters under faults, while members join, leave, stall, die and return.

Each update must have exactly the members and weights of the roster that the metadata group decided. Every member and
replica must be bit-identical to a NumPy run (E2 roster-first, E3 ready-has-seen, E4 lost-members, E5 round-weights, E6
late-members, E8 excluded-members).
"""

from dataclasses import replace

import pytest

from paramserver.lab.simulation import member
from paramserver.lab.simulation.campaign import ROUNDS, draw_case, run_case
from paramserver.lab.simulation.elastic import ElasticSteps
from tests.simulation.seeds import run_until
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


def run_with_split_rounds(seed):
    """Let members die often, and count the listed rounds in which a lost member reached only some blocks."""
    check, split = ElasticSteps._check_listed, []

    def counting(self, one, later):
        check(self, one, later)
        split.append(bool(later.before))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(member, "DIES_PERCENT", 25)
        patch.setattr(ElasticSteps, "_check_listed", counting)
        report = run_case(draw_case(seed, kind=ROUNDS, nodes=3), kind=ROUNDS)
    return replace(report, counts={**report.counts, "split rounds": sum(split)})


@pytest.mark.timeout(200)
def test_rounds_continue_as_members_join_and_leave() -> None:
    run_until(run_rounds_seed, *REQUIRED_EVENTS)
    run_until(run_with_split_rounds, "split rounds")
