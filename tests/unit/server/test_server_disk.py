"""A server starts despite a torn or corrupt write-ahead log, and logs what it found."""

import logging
import os
from pathlib import Path

import pytest

from paramserver.consensus.storage.wal.records import Kind, find_headers
from paramserver.consensus.storage.wal.segments import segment_numbers, segment_path
from paramserver.server.config import NodeConfig
from paramserver.server.disk import Disk
from tests.unit.consensus.storage.logs import append


def start(config: NodeConfig) -> Disk:
    """Open the data directory and release its lock, as a killed process would."""
    disk = Disk.open(config)
    disk.lock.release()
    return disk


def write_log(tmp_path: Path) -> tuple[NodeConfig, str, list[int]]:
    """Write five entries without a clean shutdown. Return the config, the segment's path and the payload offsets."""
    config = NodeConfig(node=1, members={1: "127.0.0.1:7001"}, data_dir=str(tmp_path / "data"), segment_bytes=1 << 20)
    disk = start(config)
    for index in range(1, 6):
        disk.wal.write([append(1, index, index, size=500)])
        disk.wal.sync()
    wal_directory = f"{config.data_dir}/wal"
    for number in segment_numbers(disk.wal._filesystem, wal_directory):
        path = segment_path(wal_directory, number)
        headers = [header for header in find_headers(Path(path).read_bytes(), 0, number) if header.kind is Kind.ENTRY]
        if headers:
            return config, path, [header.payload_offset for header in headers]
    raise AssertionError("nothing was written")


def corrupt(path: str, offset: int) -> None:
    with open(path, "r+b") as file:
        os.pwrite(file.fileno(), b"\xff\xff", offset)


def test_torn_tail_is_discarded_with_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The last of five entries is torn. The server recovers the first four and reports no corruption."""
    config, path, entries = write_log(tmp_path)
    corrupt(path, entries[-1])
    with caplog.at_level(logging.WARNING):
        disk = start(config)
    assert [entry.index for entry in disk.recovery.groups[1].entries] == [1, 2, 3, 4]
    assert "discarded a torn tail of" in caplog.text
    assert not disk.recovery.damage


def test_corrupt_entry_is_logged_and_the_server_starts(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The second of five entries is corrupt. The server logs its location, and that the replica must be
    resynchronized before it votes or serves.
    """
    config, path, entries = write_log(tmp_path)
    corrupt(path, entries[1])
    with caplog.at_level(logging.WARNING):
        disk = start(config)
    assert disk.recovery.groups[1].forgetful
    assert f"segment {int(Path(path).stem, 16)} offset" in caplog.text
    assert "group 1: " in caplog.text
    assert "it neither votes nor serves until its group has resynchronized it" in caplog.text
    assert caplog.text.count("until its group has resynchronized it") == 1, "must be logged once"
    assert "no needed data was lost" not in caplog.text


def test_harmless_corruption_is_logged_as_no_data_loss(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    config, path, entries = write_log(tmp_path)
    corrupt(path, entries[1] // 4096 * 4096)  # Only the batch header is corrupt; the records are intact.
    with caplog.at_level(logging.WARNING):
        disk = start(config)
    assert [entry.index for entry in disk.recovery.groups[1].entries] == [1, 2, 3, 4, 5]
    assert "no needed data was lost" in caplog.text


def test_opening_the_log_reports_its_progress(tmp_path: Path) -> None:
    """The count covers the scan of the segment, and then the payload of each of the five entries."""
    config, path, _ = write_log(tmp_path)
    segment_bytes = os.path.getsize(path)
    reads: list[int] = []
    Disk.open(config, count_read=reads.append).lock.release()
    assert segment_bytes in reads
    assert reads[-5:] == [500] * 5
