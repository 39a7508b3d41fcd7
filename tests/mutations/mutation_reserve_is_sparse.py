"""The real file system extends a file without allocating its space."""

import os

import pytest

from paramserver.consensus.storage.filesystem import OsFile

NAME = "reserve_is_sparse"
HAZARD = "57: a full disk leaves no room for votes, so reads fail too"
CAUGHT_BY = [
    "tests/unit/consensus/storage/test_filesystems.py::test_preallocation_takes_real_space",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(OsFile, "preallocate", lambda self, length, fill=True: os.ftruncate(self._descriptor, length))
