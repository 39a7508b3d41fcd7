"""A snapshot does not record that the cluster is closed."""

import pytest

from paramserver.server.catalogue import snapshots

NAME = "closed_not_in_snapshot"
HAZARD = "33: a closed cluster opens when its servers restart from a snapshot (I7)"
CAUGHT_BY = ["tests/simulation/test_simulation_closed.py::test_first_seeds_pass_and_reach_every_situation"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    write = snapshots.write
    monkeypatch.setattr(snapshots, "write", lambda **contents: write(**contents | {"closed": False}))
