"""A quorum read between two followers needs only the end of the reader's own log."""

import pytest

from paramserver.wire import quorum_read
from paramserver.wire.quorum_read import ReplicaReport

NAME = "quorum_read_ignores_witness_log"
HAZARD = "15: a lagging follower serves a quorum read"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_quorum_reads.py::test_followers_need_end_of_longer_log",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    original = quorum_read.required_index

    def wrong(reader: ReplicaReport, witness: ReplicaReport) -> int | None:
        return original(reader, witness._replace(last_index=0))

    monkeypatch.setattr(quorum_read, "required_index", wrong)
