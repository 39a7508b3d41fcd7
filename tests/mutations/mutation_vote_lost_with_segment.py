"""Segment headers omit the hard state, so a vote is lost when the segment with its record is recycled."""

from dataclasses import replace

import pytest

from paramserver.consensus.core.interface import HardState
from paramserver.consensus.storage.wal.live_entries import LiveLog
from paramserver.consensus.storage.wal.tables import GroupRow

NAME = "vote_lost_with_segment"
HAZARD = "40: a vote is lost when its log segment is recycled"
CAUGHT_BY = ["tests/unit/consensus/storage/test_wal.py::test_votes_outlive_the_segment_they_were_written_to"]

_row = LiveLog.row


def _without_vote(self: LiveLog) -> GroupRow:
    return replace(_row(self), hard_state=HardState())


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LiveLog, "row", _without_vote)
