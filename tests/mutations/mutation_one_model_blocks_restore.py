"""The error of one model's file ends the restore."""

import pytest

from paramserver.admin import backup

NAME = "one_model_blocks_restore"
HAZARD = "9: one corrupt file prevents the restore of all other models"
CAUGHT_BY = [
    "tests/simulation/test_simulation_restores.py::test_restore_continues_after_a_corrupt_file",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    restore_model = backup._restore_model

    def with_fatal_errors(*arguments, **options):
        try:
            restore_model(*arguments, **options)
        except (backup.BackupError, backup.ParameterServerError) as error:
            raise OSError(error.cause) from error

    monkeypatch.setattr(backup, "_restore_model", with_fatal_errors)
