import pytest

from paramserver.consensus.core.replica import reconfiguration

NAME = "change_before_own_term"
HAZARD = "18: a configuration change is appended before the leader committed an entry of its own term"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_membership.py::test_change_is_rejected_until_leader_commits_in_its_term",
]


def at_once(*, commit_index: int, noop_index: int) -> bool:
    return True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconfiguration, "own_term_committed", at_once)
