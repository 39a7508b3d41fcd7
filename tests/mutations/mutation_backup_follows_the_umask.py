"""The checkpoints of a backup get the permissions of any new file."""

import pytest

from paramserver.admin.backup_folder import BackupWriter

NAME = "backup_follows_the_umask"
HAZARD = "61: every user can read a backup (A3)"
CAUGHT_BY = ["tests/simulation/api/test_api_backups.py::test_a_backup_into_an_open_directory_is_private"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BackupWriter, "reserve", lambda self, name: self.folder / name)
