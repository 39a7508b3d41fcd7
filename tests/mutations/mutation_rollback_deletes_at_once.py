"""A rollback drops the later versions at once."""

import pytest

from paramserver.worker.publish.runs import file_store

NAME = "rollback_deletes_at_once"
HAZARD = "56: a rollback cannot be undone (J12)"
CAUGHT_BY = [
    "tests/unit/worker/runs/test_run_storage_model.py::test_no_sequence_of_actions_and_accidents_breaks_a_promise",
    "tests/unit/worker/runs/test_run_file_store.py::test_a_rollback_verifies_its_target_and_can_be_undone_until_the_next_version",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        file_store,
        "rolled_back",
        lambda versions, to: [*(one for one in versions if one != to and (one.names or one.step < to.step)), to],
    )
