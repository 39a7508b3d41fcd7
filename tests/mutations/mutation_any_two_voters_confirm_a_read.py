"""A replica regards each pair of voters as a quorum, which is true only in a group of three."""

import pytest

from paramserver.consensus.core import quorum_read

NAME = "any_two_voters_confirm_a_read"
HAZARD = "18: two of five voters confirm a read"
CAUGHT_BY = ["tests/process/test_process_replica_count.py::test_two_of_five_replicas_confirm_no_read"]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    has_quorum = quorum_read.has_quorum
    monkeypatch.setattr(quorum_read, "has_quorum", lambda voters, some: len(set(some)) > 1 or has_quorum(voters, some))
