"""The real file system reports another boot ID in each process."""

import uuid

import pytest

from paramserver.consensus.storage.filesystem import OsFileSystem

NAME = "boot_id_of_the_process"
HAZARD = "23: a killed server takes its restart for a reboot (W8)"
CAUGHT_BY = [
    "tests/unit/consensus/storage/test_clean_shutdown.py::test_os_boot_id_is_the_kernels",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    boot = str(uuid.uuid4())
    monkeypatch.setattr(OsFileSystem, "boot_id", lambda self: boot)
