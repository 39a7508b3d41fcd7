"""Readers take the first place that has the run."""

import pytest

from paramserver.worker.publish.runs import kept, lists

NAME = "stale_copy_preferred"
HAZARD = "55: after a move, commands use the old copy of a run (J11)"
CAUGHT_BY = [
    "tests/unit/worker/runs/test_run_storage_model.py::test_no_sequence_of_actions_and_accidents_breaks_a_promise",
    "tests/unit/worker/runs/test_run_file_store.py::test_readers_follow_a_move_although_the_environment_names_the_old_copy",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        kept,
        "locate",
        lambda name, storage, *rest, local: lists.locate(name, storage or lists.default_storage(), *rest, local=local),
    )
