"""A row that was written after half a step keeps the number of the step that a save undoes."""

import pytest

from paramserver.server.shard.machine.tables.store.row_store import PartView
from paramserver.server.shard.machine.tables.store.state import Undo

NAME = "written_row_outruns_its_checkpoint"
HAZARD = "9: a checkpoint of half a step has a row of a later step, and cannot be loaded (T11)"
CAUGHT_BY = [
    "tests/unit/server/shard/machine/rows/test_rows_undo.py::test_the_previous_step_survives_snapshots_and_writes",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    rewind = PartView.rewind

    def keeping_steps(self: PartView, undo: Undo) -> None:
        rewind(self, undo)
        self._rewound = False

    monkeypatch.setattr(PartView, "rewind", keeping_steps)
