"""A reader of published weights takes the oldest version that is kept, instead of the newest."""

import pytest

from paramserver.worker.publish.version_reader import VersionReader

NAME = "reader_takes_oldest_version"
HAZARD = "31: readers of published weights go back (P2)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_publishing.py::test_readers_get_complete_versions_in_order_from_one_publisher",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    chosen = VersionReader._chosen

    def oldest(self, published, version, *limits):
        found = chosen(self, published, version, *limits)
        return published[0] if found is not None and version is None else found

    monkeypatch.setattr(VersionReader, "_chosen", oldest)
