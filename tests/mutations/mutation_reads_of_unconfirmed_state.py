"""Replicas serve linearizable pulls without confirmation, so a deposed leader or lagging follower returns old
weights.
"""

import pytest

from paramserver.server.reads.freshness import Confirmation
from paramserver.server.reads.pull import PullRequirement, PullService

NAME = "reads_of_unconfirmed_state"
HAZARD = "15: a replica serves stale reads after a pause longer than the election timeout"
CAUGHT_BY = [
    "tests/unit/server/reads/test_reads_consistency.py::test_a_linearizable_pull_serves_nothing_before_it_is_confirmed",
    "tests/simulation/test_simulation_system.py::test_reads_meet_their_freshness_guarantees",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def confirmed(
        self: PullService, wanted: PullRequirement, known: Confirmation | None, deadline: float
    ) -> None:
        return None

    monkeypatch.setattr(PullService, "_confirmed", confirmed)
