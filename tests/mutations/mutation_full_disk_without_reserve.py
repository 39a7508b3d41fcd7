"""A list is written before anything is deleted."""

import pytest

from paramserver.worker.publish.runs.file_store import FileStore

NAME = "full_disk_without_reserve"
HAZARD = "56: a full disk cannot be freed (J12)"
CAUGHT_BY = [
    "tests/unit/worker/runs/test_run_storage_model.py::test_no_sequence_of_actions_and_accidents_breaks_a_promise",
    "tests/unit/worker/runs/test_run_file_store.py::test_a_full_disk_is_freed_by_a_lower_keep_and_by_removing_a_milestone",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        FileStore,
        "_create",
        lambda store, _old, new, _names: store.files.create(f"list-{new.sequence}", new.to_bytes()),
    )
