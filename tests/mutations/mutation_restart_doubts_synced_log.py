"""A restarted server doubts its log although every write was synced."""

import pytest

from paramserver.consensus.storage.wal.wal import Wal

NAME = "restart_doubts_synced_log"
HAZARD = "23: a majority that restarts never recovers (W7)"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_runtime_majority.py::test_group_recovers_with_all_acknowledged_writes",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    open_log = Wal.open

    def doubting(*arguments, **options):
        return open_log(*arguments, **options | {"forgotten": "the server did not stop cleanly"})

    monkeypatch.setattr(Wal, "open", doubting)
