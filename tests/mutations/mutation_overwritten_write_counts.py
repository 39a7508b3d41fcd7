import pytest

from paramserver.consensus.core.replica.log import Log

NAME = "overwritten_write_counts"
HAZARD = "5: a queued write of an overwritten entry is reported as durable after the entry came back"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_follower.py::test_overwritten_batch_does_not_acknowledge_restored_entry",
    "tests/unit/consensus/core/test_core_log.py::test_overwritten_batch_does_not_advance_flushed_index",
]


def clip_nothing(self: Log, last_index: int) -> None:
    pass


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Log, "_clip_writing", clip_nothing)
