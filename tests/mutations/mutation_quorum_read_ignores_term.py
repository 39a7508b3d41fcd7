"""A quorum read trusts a leader's commit index although the witness is in a later term."""

import pytest

from paramserver.wire import quorum_read
from paramserver.wire.quorum_read import ReplicaReport

NAME = "quorum_read_ignores_term"
HAZARD = "15: a deposed leader serves a quorum read"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_quorum_reads.py::test_deposed_leader_needs_end_of_longer_log",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    original = quorum_read._still_led

    def wrong(leader: ReplicaReport, other: ReplicaReport) -> bool:
        return original(leader, other._replace(term=leader.term))

    monkeypatch.setattr(quorum_read, "_still_led", wrong)
