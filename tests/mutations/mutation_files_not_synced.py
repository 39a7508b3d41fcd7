"""The real file system does not ask the kernel to sync a file."""

import pytest

from paramserver.consensus.storage.filesystem import OsFile

NAME = "files_not_synced"
HAZARD = "8: the log's entries stay in the page cache (W8)"
CAUGHT_BY = [
    "tests/unit/consensus/storage/test_power_loss_on_real_files.py::test_log_survives_with_only_what_the_kernel_was_asked_to_sync",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(OsFile, "datasync", lambda self: None)
