"""A directory keeps no history of its starts."""

import pytest

from paramserver.consensus.storage.identity import NodeIdentity

NAME = "starts_are_only_counted"
HAZARD = "7: a copy is accepted once it has started often enough"
CAUGHT_BY = ["tests/simulation/test_simulation_stories.py::test_a_copy_is_recognized_however_often_it_has_started"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def record_run(self, incarnation, life):
        self.runs = {incarnation: life}

    monkeypatch.setattr(NodeIdentity, "record_run", record_run)
