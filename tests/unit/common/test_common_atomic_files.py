"""Tests that a replaced file is complete and durable, and has the requested permissions."""

import os
import stat

import pytest

from paramserver.common.atomic_files import replacing, write_atomically


def write_by_name(path, data):
    with replacing(path) as temporary:
        temporary.unlink()  # Some libraries recreate the file with their own permissions.
        temporary.touch(0o600)
        temporary.write_bytes(data)


@pytest.mark.parametrize("write", [write_atomically, write_by_name])
def test_contents_are_synced_before_the_rename_and_the_directory_after_it(write, tmp_path, monkeypatch):
    (path := tmp_path / "file").write_bytes(b"old")
    mode, synced = path.stat().st_mode, []

    def fsync(descriptor):
        status = os.fstat(descriptor)
        synced.append(("directory" if stat.S_ISDIR(status.st_mode) else status.st_size, path.read_bytes()))

    monkeypatch.setattr(os, "fsync", fsync)
    write(path, b"newer")
    assert synced == [(5, b"old"), ("directory", b"newer")]
    assert path.stat().st_mode == mode


@pytest.mark.parametrize("write", [write_atomically, write_by_name])
def test_a_failed_write_leaves_only_the_old_file(write, tmp_path):
    (path := tmp_path / "file").write_bytes(b"old")
    with pytest.raises(TypeError):
        write(path, None)
    assert (os.listdir(tmp_path), path.read_bytes()) == (["file"], b"old")


def test_a_leftover_link_is_not_followed(tmp_path):
    (tmp_path / "key.new").symlink_to("other")
    write_atomically(tmp_path / "key", b"secret", mode=0o600)
    assert (os.listdir(tmp_path), stat.S_IMODE((tmp_path / "key").lstat().st_mode)) == (["key"], 0o600)


def test_a_private_file_stays_private_while_and_after_it_is_replaced(tmp_path):
    (path := tmp_path / "checkpoint").touch(0o400)
    with replacing(path) as temporary:
        assert stat.S_IMODE(temporary.stat().st_mode) == 0o600
        temporary.chmod(0o666)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
