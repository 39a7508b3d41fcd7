"""A stream continues at a partition's first remaining event, without reporting the unread ones."""

import pytest

from paramserver.worker.api.streams.reader import BatchReader

NAME = "expired_events_skipped_silently"
HAZARD = "39: events that expired before they were read are lost silently"
CAUGHT_BY = [
    "tests/simulation/api/test_api_streams.py::test_events_that_expired_unread_are_reported",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def silently(self, partition, first):
        self._offsets[partition] = max(self._offsets[partition], first)

    monkeypatch.setattr(BatchReader, "_expire", silently)
