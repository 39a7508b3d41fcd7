"""The log's files stay within the node's disk budget (W9 log-fits-volume)."""

import contextlib

import pytest

from paramserver.consensus.storage.errors import StorageFull
from paramserver.consensus.storage.filesystem import OsFileSystem
from paramserver.consensus.storage.wal.segments import SegmentPool

SEGMENT, RESERVE = 64 << 10, 16 << 10


@pytest.fixture
def pool(tmp_path):
    sizes = {"segment_bytes": SEGMENT, "reserve_bytes": RESERVE, "spares_wanted": 1, "retired_max": 1}
    with contextlib.closing(SegmentPool(OsFileSystem(), str(tmp_path), **sizes, next_number=1, unused=[])) as pool:
        yield pool


def fill(pool, bytes_max):
    """Take segments until the budget denies one, and return their number."""
    pool.space.bytes_max = bytes_max
    pool.prepare()
    count = 0
    with contextlib.suppress(StorageFull):
        while True:
            pool.take(SEGMENT, urgent=False).file.close()
            count += 1
    return count


@pytest.mark.parametrize("bytes_max", range(4 * SEGMENT, 5 * SEGMENT, RESERVE))
def test_the_replacement_of_a_used_reserve_fits_into_the_budget(pool, bytes_max):
    fill(pool, bytes_max)
    pool.take(RESERVE, urgent=True).file.close()
    pool.prepare()
    assert pool.has_reserve
    assert pool.space.file_bytes() <= bytes_max


def test_a_tight_budget_keeps_its_three_segments(pool):
    assert fill(pool, 3 * SEGMENT + RESERVE) == 3
