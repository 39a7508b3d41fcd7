"""A load into other parts gives them each rank's highest clock, so the rows that lack half a push never get it."""

from dataclasses import replace

import pytest

from paramserver.admin import backup
from paramserver.worker.checkpoint import load

NAME = "merged_parts_drop_half_a_push"
HAZARD = "39: a restore into fewer servers loses a part of a push (Y2)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_restores.py::test_half_of_a_repeated_push_survives_a_second_load",
    "tests/simulation/test_simulation_restores.py::test_verified_backups_are_restored_into_one_and_five_servers",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def with_highest_clocks(saved, tables, parts):
        if len(saved.part_clocks) in (0, parts):
            return saved
        return replace(saved, part_clocks=(tuple(map(max, zip(*saved.part_clocks, strict=True))),))

    monkeypatch.setattr(load, "fitted", with_highest_clocks)
    monkeypatch.setattr(backup, "fitted", with_highest_clocks)
