"""A new leader confirms reads before it has committed anything of its own term."""

import pytest

from paramserver.consensus.core.interface import Role
from paramserver.consensus.core.replica.reads import Reads

NAME = "read_before_own_commit"
HAZARD = "14: a leader serves ReadIndex before it has committed an entry in its term"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_reads.py::test_read_waits_until_leader_commits_in_its_term",
    "tests/unit/consensus/core/test_core_random.py::test_random_faults_preserve_safety",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Reads, "_own_term_committed", lambda self: self._state.role is Role.LEADER)
