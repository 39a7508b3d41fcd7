"""An edit checks for a change only after it was applied, so readers see rows that the change then discards."""

from copy import copy
from dataclasses import replace

import pytest

from paramserver.worker.tables.edits import RowEditor

NAME = "edit_ignores_loading_copy"
HAZARD = "15: a deleted row returns after a change (T13)"
CAUGHT_BY = ["tests/simulation/api/test_api_edits_during_changes.py::test_a_deletion_waits_for_the_end_of_a_division"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    edit = RowEditor.edit

    async def checking_afterwards(self, model, position, page):
        impatient = copy(self.catalogue)
        impatient.outlast_change = impatient.check_exists
        existed = await edit(replace(self, catalogue=impatient), model, position, page)
        await self.catalogue.outlast_change(model)
        return existed

    monkeypatch.setattr(RowEditor, "edit", checking_afterwards)
