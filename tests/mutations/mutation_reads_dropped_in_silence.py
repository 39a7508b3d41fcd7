"""A read that can't be confirmed is forgotten."""

import pytest

from paramserver.consensus.core.replica.reads import Reads

NAME = "reads_dropped_in_silence"
HAZARD = "28: reads are dropped without a response"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_reads.py::test_each_read_above_limit_is_rejected",
    "tests/unit/consensus/core/test_core_reads.py::test_pending_read_is_rejected_when_no_quorum_responds",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Reads, "_refuse", lambda self, read: None)
