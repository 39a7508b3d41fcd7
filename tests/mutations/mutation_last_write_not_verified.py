"""Recovery checks the headers of the log's records, but not their payloads."""

import pytest

from paramserver.consensus.storage.wal import batches

NAME = "last_write_not_verified"
HAZARD = "23: a torn write is read as a valid entry"
CAUGHT_BY = [
    "tests/unit/consensus/storage/test_wal_corruption.py::test_bit_flip_in_last_batch_is_treated_as_torn_write",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def unchecked(data, header):
        return memoryview(data)[header.payload_offset : header.end] if header.end <= len(data) else None

    monkeypatch.setattr(batches, "payload_of", unchecked)
