"""A reader that accepts any state stays with a replica that was cut off."""

import pytest

from paramserver.worker.pull.floors import Floors
from paramserver.worker.types.consistency import ANY

NAME = "any_read_is_never_confirmed"
HAZARD = "15: a replica that was cut off serves old state indefinitely (R10)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_read_faults.py::test_any_state_is_not_that_of_a_replica_that_was_cut_off",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Floors, "instead_of_any", lambda _: ANY)
