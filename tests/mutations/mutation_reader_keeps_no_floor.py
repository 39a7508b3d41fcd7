"""A handle forgets the versions that it has read."""

import pytest

from paramserver.worker.pull.floors import Floors

NAME = "reader_keeps_no_floor"
HAZARD = "15: a handle reads an older state than before (R10)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_read_faults.py::test_a_handle_fails_instead_of_going_back",
    "tests/simulation/api/test_api_read_faults.py::test_no_read_goes_back_or_exceeds_its_age",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    note = Floors.note
    monkeypatch.setattr(Floors, "note", lambda self, block, _, *rest, **named: note(self, block, 0, *rest, **named))
