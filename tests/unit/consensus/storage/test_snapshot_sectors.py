"""A snapshot is written in whole sectors, so that it bypasses the page cache."""

import random

import pytest

from paramserver.consensus.storage.direct import SECTOR_BYTES, DirectFile, DirectFileSystem
from paramserver.consensus.storage.snapshots import CHUNK_BYTES, SnapshotFiles
from tests.unit.consensus.storage.logs import snapshot


@pytest.mark.parametrize("seed", range(5))
def test_complete_chunks_are_written_in_sectors_and_the_file_is_unchanged(seed, tmp_path, monkeypatch):
    """A received snapshot is written chunk by chunk, and serves as the reference. The caller reuses its buffers."""
    source, writes, pwrite = random.Random(seed), [], DirectFile.pwrite
    sizes = [CHUNK_BYTES - 3, 3, *source.choices((1, 70, CHUNK_BYTES - 1, 2 * CHUNK_BYTES), k=6)]
    parts = list(map(source.randbytes, sizes))

    def recording(file, buffers, offset):
        writes.append((offset % SECTOR_BYTES, sum(map(len, buffers)) % SECTOR_BYTES))
        pwrite(file, buffers, offset)

    monkeypatch.setattr(DirectFile, "pwrite", recording)
    files = SnapshotFiles(DirectFileSystem(), str(tmp_path))
    for writer in (files.create(1, snapshot(5)), files.receive(1, snapshot(5))):
        for buffer in map(bytearray, parts):
            writer.write(memoryview(buffer))
            buffer[:] = bytes(len(buffer))
        writer.commit()
        (path,) = tmp_path.rglob("*.snapshot")
        assert b"".join(files.read(1, snapshot(5).snapshot_id)) == b"".join(parts)
        path.rename(tmp_path / f"{len(writes)}.copy")
    assert set(writes[: sum(sizes) // CHUNK_BYTES]) == {(0, 0)}
    written, received = (one.read_bytes() for one in tmp_path.glob("*.copy"))
    assert written == received
