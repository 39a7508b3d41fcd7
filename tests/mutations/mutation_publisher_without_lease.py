"""The publisher's lease is checked only at the start, so a publisher can continue after losing it."""

import pytest

from paramserver.server.catalogue.publishing import versions

NAME = "publisher_without_lease"
HAZARD = "41: a superseded publisher can still publish (P3)"
CAUGHT_BY = ["tests/unit/server/catalogue/test_catalogue_publishing.py::test_publisher_with_expired_lease_is_fenced"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "_fenced", lambda *_: None)
