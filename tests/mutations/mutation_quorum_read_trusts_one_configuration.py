"""Two followers confirm a quorum read although only one of them regards the pair as a quorum."""

import pytest

from paramserver.wire import quorum_read
from paramserver.wire.quorum_read import ReplicaReport

NAME = "quorum_read_trusts_one_configuration"
HAZARD = "18: a replaced voter takes part in a quorum read"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_quorum_reads.py::test_both_followers_must_regard_pair_as_quorum",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    original = quorum_read.required_index

    def wrong(reader: ReplicaReport, witness: ReplicaReport) -> int | None:
        if witness.replica and not witness.leader_commit:
            witness = witness._replace(partner=reader.replica)
        return original(reader, witness)

    monkeypatch.setattr(quorum_read, "required_index", wrong)
