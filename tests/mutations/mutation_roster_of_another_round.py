"""The state machine accepts an update under the member list (roster) of a different round."""

import pytest

from paramserver.server.shard.machine.info import ShardInfo

NAME = "roster_of_another_round"
HAZARD = "38: a round is applied before the metadata group has decided its members (E2)"
CAUGHT_BY = [
    "tests/unit/server/shard/leader/test_shard_rounds.py::test_roster_is_valid_for_one_round_only",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ShardInfo, "is_of", lambda self, step: True)
