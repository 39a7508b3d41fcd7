"""The list of published versions has a gap, so readers apply the next delta to an older version."""

import pytest

from paramserver.server.catalogue.commands import PublishVersion
from paramserver.server.catalogue.publishing import versions
from paramserver.server.catalogue.state import VersionRecord

NAME = "delta_of_another_version"
HAZARD = "37: a delta is applied to the wrong base version (P5)"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_publishing.py::test_retention_obeys_limits_and_keeps_newest_version_readable"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    kept = versions._kept

    def with_gaps(published: tuple[VersionRecord, ...], command: PublishVersion) -> tuple[VersionRecord, ...]:
        return tuple(version for version in kept(published, command) if version.weights or version.delta)

    monkeypatch.setattr(versions, "_kept", with_gaps)
