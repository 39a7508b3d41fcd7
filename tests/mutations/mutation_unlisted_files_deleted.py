"""Every directory that looks like a version and is not in the list is deleted."""

import shutil

import pytest

from paramserver.worker.publish.runs.history import History
from paramserver.worker.publish.runs.storage import Storage

NAME = "unlisted_files_deleted"
HAZARD = "55: a job deletes files that no list has given up (J11)"
CAUGHT_BY = [
    "tests/unit/worker/runs/test_run_storage_model.py::test_no_sequence_of_actions_and_accidents_breaks_a_promise",
    "tests/unit/worker/runs/test_run_file_store.py::test_only_replaced_versions_and_unfinished_uploads_are_deleted",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    remove = Storage.remove

    def remove_tree(files: Storage, name: str = "") -> None:
        remove(files, name)
        if name:
            shutil.rmtree(f"{files.url}/{name}", ignore_errors=True)

    monkeypatch.setattr(History, "has_given_up", lambda history, path: not history.lists(path))
    monkeypatch.setattr(Storage, "remove", remove_tree)
