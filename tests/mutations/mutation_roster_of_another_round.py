"""Apply takes an update under the roster of another round."""

import pytest

from paramserver.server.shard.state import ShardInfo

NAME = "roster_of_another_round"
HAZARD = "38: in another form: a round is applied before group 0 has decided who is on it (E2)"
CAUGHT_BY = [
    "tests/unit/server/shard/test_shard_rounds.py::test_a_roster_is_for_one_round",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ShardInfo, "is_of", lambda self, step: True)
