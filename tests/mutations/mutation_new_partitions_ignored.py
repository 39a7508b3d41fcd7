"""A stream keeps to the partitions that existed when its loop began."""

import pytest

from paramserver.worker.api.streams.reader import BatchReader

NAME = "new_partitions_ignored"
HAZARD = "39: the events of a new partition never count (S28)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_streams.py::test_a_batch_ends_after_its_time_and_new_partitions_are_found",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    list_all = BatchReader._list

    async def list_known(self):
        known = self._ranges
        await list_all(self)
        if known:
            self._ranges = {partition: kept for partition, kept in self._ranges.items() if partition in known}

    monkeypatch.setattr(BatchReader, "_list", list_known)
