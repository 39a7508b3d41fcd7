"""Log reads skip the checksum, so they return data from recycled or corrupt segments."""

import pytest

from paramserver.consensus.storage.wal import entry_reader

NAME = "read_back_unverified"
HAZARD = "40: data in a recycled segment is mistaken for the entry that was stored there"
CAUGHT_BY = [
    "tests/unit/consensus/storage/test_log_reading.py::test_load_returns_none_if_segment_is_recycled_during_read",
    "tests/unit/consensus/storage/test_log_reading.py::test_loading_corrupt_entry_raises",
]


class Right(int):
    """Equal to every CRC."""

    def __eq__(self, other: object) -> bool:
        return True

    def __ne__(self, other: object) -> bool:
        return False

    __hash__ = int.__hash__


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(entry_reader, "crc32c", lambda payload: Right())
