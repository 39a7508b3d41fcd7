"""Old records of a recycled segment still verify."""

import pytest

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.storage.wal import records

NAME = "recycled_records_verify"
HAZARD = "40: old records in a recycled log segment pass verification"
CAUGHT_BY = [
    "tests/unit/consensus/storage/test_wal_corruption.py::test_records_do_not_verify_at_another_segment_or_offset"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    position = [b""]
    """The position stored in the current record header, which the mutation trusts."""

    def anywhere(data: bytes, offset: int, segment: int, *, base: int = 0) -> bool:
        at = offset - base + records._PLACE_AT
        position[0] = data[at : at + records._PLACE.size]
        return True

    monkeypatch.setattr(records, "in_place", anywhere)
    monkeypatch.setattr(records, "seed", lambda segment, offset: crc32c(position[0]))
