"""The trial allocation writes nothing, and leaves nothing behind (W9 log-fits-volume)."""

import ctypes
import errno
import os
from contextlib import closing

import pytest

from paramserver.consensus.storage import filesystem
from paramserver.consensus.storage.allocation import allocatable_bytes
from paramserver.consensus.storage.direct import DirectFileSystem
from paramserver.consensus.storage.filesystem import OsFileSystem

MIB = 1 << 20


@pytest.mark.parametrize("kind", [OsFileSystem, DirectFileSystem])
def test_the_space_is_free_although_the_file_outlives_the_trial(tmp_path, kind):
    """XFS frees a deleted file in the background. A second descriptor has that effect on any file system."""
    disk, path = kind(), tmp_path / "trial"
    with path.open("wb") as kept:
        assert allocatable_bytes(disk, str(path), 8 * MIB, MIB) == 8 * MIB
        assert os.fstat(kept.fileno()).st_blocks == 0


def fail_with(monkeypatch, *numbers):
    """Make `fallocate` fail with these errors in turn, and then succeed."""
    remaining = list(numbers)

    def fallocate(*_):
        if not remaining:
            return 0
        ctypes.set_errno(remaining.pop(0))
        return -1

    monkeypatch.setattr(filesystem, "_libc_fallocate", lambda: fallocate)


def test_without_fallocate_the_trial_is_skipped_but_a_segment_gets_its_space(monkeypatch, tmp_path):
    fail_with(monkeypatch, errno.EOPNOTSUPP, errno.EOPNOTSUPP)
    assert allocatable_bytes(OsFileSystem(), str(tmp_path / "trial"), 8 * MIB, MIB) is None
    with closing(OsFileSystem().open(str(tmp_path / "segment"), create=True)) as segment:
        segment.preallocate(MIB, fill=False)
    assert (tmp_path / "segment").stat().st_size == MIB


def test_a_signal_repeats_the_call_and_a_quota_lowers_the_result(monkeypatch, tmp_path):
    fail_with(monkeypatch, errno.EINTR, errno.EDQUOT)
    assert allocatable_bytes(OsFileSystem(), str(tmp_path / "trial"), 8 * MIB, MIB) == 7 * MIB
