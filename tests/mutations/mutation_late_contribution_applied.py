"""A member that was late for its round contributes the same steps to the next one, whose weights they did not start
from."""

from typing import Any

import pytest

from paramserver.worker.push.rounds import MemberEngine, RoundOutcome

NAME = "late_contribution_applied"
HAZARD = "38: in another form: who comes back counts with steps of another round (E6)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_rounds.py::test_members_come_and_go_and_rounds_go_on",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    contribute = MemberEngine.contribute

    async def once_more(self: MemberEngine, *contribution: Any) -> RoundOutcome:
        done = await contribute(self, *contribution)
        return done if done.counted else await contribute(self, *contribution)

    monkeypatch.setattr(MemberEngine, "contribute", once_more)
