"""A change does not fence its old model, so readers see a stalled edit that the change then discards."""

import pytest

from paramserver.worker.tables.edits import RowEditor

NAME = "change_does_not_fence_edits"
HAZARD = "15: a deleted row returns after a change (T13)"
CAUGHT_BY = ["tests/simulation/api/test_api_edits_during_changes.py::test_a_deletion_waits_for_the_end_of_a_division"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def no_fence(self, model):
        pass

    monkeypatch.setattr(RowEditor, "fence", no_fence)
