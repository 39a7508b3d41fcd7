"""A job believes its servers' list of versions, or that a run which they do not know is new."""

from dataclasses import replace

import pytest

from paramserver.worker.publish.runs.file_store import FileStore
from paramserver.worker.publish.runs.history import History

NAME = "servers_list_is_truth"
HAZARD = "55: a job on rebuilt or older servers ignores the versions in its storage (J11)"
CAUGHT_BY = [
    "tests/unit/worker/runs/test_run_storage_model.py::test_no_sequence_of_actions_and_accidents_breaks_a_promise",
    "tests/unit/worker/runs/test_run_file_store.py::test_a_job_resumes_from_the_storage_whatever_its_servers_know",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    read = FileStore._read

    def from_servers(store: FileStore) -> tuple[History, list[str]]:
        found, names = read(store)
        if store._servers is not None and found.job != store._job:
            found = replace(found, versions=store._servers.versions)
        return found, names

    monkeypatch.setattr(FileStore, "_read", from_servers)
