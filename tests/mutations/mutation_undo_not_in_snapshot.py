"""A table's snapshot omits the record that undoes its last step."""

import pytest

from paramserver.server.shard.machine.tables.store import snapshots

NAME = "undo_not_in_snapshot"
HAZARD = "9: after a restart, a table with half a step cannot be saved (T11)"
CAUGHT_BY = [
    "tests/unit/server/shard/machine/rows/test_rows_undo.py::test_a_snapshot_has_undo_records_only_if_every_node_can_read_them",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    dump = snapshots.dump
    monkeypatch.setattr(snapshots, "dump", lambda view, with_undo=False: dump(view))
