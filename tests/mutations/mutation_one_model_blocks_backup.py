"""A model that cannot be read makes the complete backup fail."""

import contextlib

import pytest

from paramserver.admin import backup

NAME = "one_model_blocks_backup"
HAZARD = "9: one unreadable model prevents the backup of all others"
CAUGHT_BY = [
    "tests/process/test_process_backup_histories.py::test_a_model_that_cannot_be_read_does_not_block_the_others",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup._Failures, "noting", lambda self, model: contextlib.nullcontext())
