"""A table's snapshot omits the record that undoes its last step."""

import pytest

from paramserver.server.shard.machine.tables.store import snapshots

NAME = "undo_not_in_snapshot"
HAZARD = "9: after a restart, a table with half a step cannot be saved (T11)"
CAUGHT_BY = [
    "tests/unit/server/shard/machine/rows/test_rows_undo.py::test_a_snapshot_has_undo_records",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    dump = snapshots.dump

    def without_undo(view):
        view.undo = None
        return dump(view)

    monkeypatch.setattr(snapshots, "dump", without_undo)
