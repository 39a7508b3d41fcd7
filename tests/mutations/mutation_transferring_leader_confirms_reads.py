"""The leader continues to confirm reads during a leadership transfer."""

import pytest

from paramserver.consensus.core.replica.transfer import Transfer

NAME = "transferring_leader_confirms_reads"
HAZARD = "14: the old leader serves reads during a leadership transfer"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_reads.py::test_reads_are_rejected_during_leadership_transfer",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Transfer, "blocks_reads", lambda self: False)
