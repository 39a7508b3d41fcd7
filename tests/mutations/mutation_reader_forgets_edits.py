"""A handle remembers versions, but not the deletions that kept the version."""

import pytest

from paramserver.worker.pull.floors import Floors

NAME = "reader_forgets_edits"
HAZARD = "15: a deleted row returns (R10)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_read_faults.py::test_a_handle_fails_instead_of_going_back",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    note = Floors.note

    def without_edits(self, block, version, edits=0, current_s=None):
        note(self, block, version, 0, current_s)

    monkeypatch.setattr(Floors, "note", without_edits)
