"""The real file system syncs no directory, so a power loss can remove the names of synced files."""

import os

import pytest

from paramserver.consensus.storage.filesystem import OsFileSystem

NAME = "directories_not_synced"
HAZARD = "8: the log's files are synced, but their directories are not"
CAUGHT_BY = [
    "tests/unit/consensus/storage/test_power_loss_on_real_files.py::test_log_survives_with_only_what_the_kernel_was_asked_to_sync",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(OsFileSystem, "mkdir", lambda self, path: os.makedirs(path, 0o700, exist_ok=True))
    monkeypatch.setattr(OsFileSystem, "sync_directory", lambda self, path: None)
