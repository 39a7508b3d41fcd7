"""A log read looks up an entry by index and ignores its term."""

import pytest

from paramserver.consensus.storage.wal.live_entries import LiveLog

NAME = "overwritten_entry_read_back"
HAZARD = "5: a pending read of an overwritten entry returns the entry that replaced it"
CAUGHT_BY = [
    "tests/unit/consensus/storage/test_log_reading.py::test_load_returns_none_for_entries_no_longer_in_log",
]


def place(log: LiveLog, index: int, term: int) -> tuple[int, int] | None:
    for run in log.runs:
        if run.first <= index <= run.last:
            return run.segment, log.offsets[index - log.runs[0].first]
    return None


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LiveLog, "place", place)
