"""A lookup of a pinned version gets the rows from before an edit, and reports that edit as included."""

import pytest

from paramserver.server.shard.machine.tables.shard import TableShard

NAME = "pinned_rows_hide_an_edit"
HAZARD = "15: the second read of a lookup returns a deleted row during a save (R14)"
CAUGHT_BY = [
    "tests/unit/server/shard/test_shard_tables.py::test_a_lookup_gets_no_pinned_rows_that_lack_an_edit",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TableShard, "_views_with_all_edits", lambda self: self.pinned_views)
