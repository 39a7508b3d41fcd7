"""A member that misses its round submits the same update to the next round, which starts from different weights."""

from typing import Any

import pytest

from paramserver.worker.push.rounds import MemberEngine, RoundOutcome

NAME = "late_contribution_applied"
HAZARD = "38: a late member's contribution is applied to the wrong round (E6)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_rounds.py::test_rounds_continue_as_members_join_and_leave",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    contribute = MemberEngine.contribute

    async def once_more(self: MemberEngine, *contribution: Any) -> RoundOutcome:
        done = await contribute(self, *contribution)
        return done if done.counted else await contribute(self, *contribution)

    monkeypatch.setattr(MemberEngine, "contribute", once_more)
