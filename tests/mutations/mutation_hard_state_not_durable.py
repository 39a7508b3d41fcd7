"""The term and vote stay in memory until the next segment header is written."""

from collections.abc import Iterator

import pytest

from paramserver.consensus.storage.interface import GroupAppend
from paramserver.consensus.storage.wal import wal
from paramserver.consensus.storage.wal.records import Kind, Record

NAME = "hard_state_not_durable"
HAZARD = "7: the term and vote are not durable"
CAUGHT_BY = [
    "tests/unit/consensus/storage/test_crash_points.py::test_synced_writes_survive_power_cut_at_every_call[hard state]",
    "tests/unit/consensus/storage/test_wal.py::test_interleaved_writes_of_several_groups_are_recovered",
]

_records_of = wal.records_of


def _without_hard_state(append: GroupAppend) -> Iterator[Record]:
    return (record for record in _records_of(append) if record.kind is not Kind.HARD_STATE)


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal, "records_of", _without_hard_state)
