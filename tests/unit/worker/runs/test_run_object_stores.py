"""`Storage` handles the differences between the fsspec packages of object stores, which are mocked here."""

import errno

import pytest

from paramserver.errors import CheckpointError
from paramserver.worker.publish.runs.storage import Storage


class Azure(dict):
    def exists(self, path):
        return False  # Another writer always arrives just after this check.

    def ls(self, path, detail):
        return list(self)

    def pipe_file(self, path, value, overwrite=True, **kwargs):
        if path in self and not overwrite:
            raise RuntimeError("BlobAlreadyExists")
        self[path] = value

    def rm_file(self, path):
        raise NotImplementedError


class S3(Azure):
    conflicts = 2

    def pipe_file(self, path, value, mode="overwrite"):
        if self.conflicts:
            self.conflicts -= 1
            raise OSError(errno.EIO, "try again") from RuntimeError("An error occurred (ConditionalRequestConflict)")
        super().pipe_file(path, value, mode != "create")


@pytest.mark.parametrize("kind", [Azure, S3])
def test_exactly_one_writer_creates_a_list(monkeypatch, kind):
    remote = kind()
    monkeypatch.setattr(Storage, "_connect", lambda _: remote)
    assert [Storage("mock://bucket").create("list-1", data) for data in (b"a", b"b")] == [True, False]
    assert list(remote.values()) == [b"a"]


def test_a_package_that_cannot_delete_is_named(monkeypatch):
    monkeypatch.setattr(Storage, "_connect", lambda _: Azure())
    with pytest.raises(CheckpointError, match="lacks rm_file; upgrade the package"):
        Storage("mock://bucket").remove("list-1")
