"""Who publishes is only asked when it begins: a publisher that lost its lease goes on."""

import pytest

from paramserver.server.catalogue.publishing import versions

NAME = "publisher_without_lease"
HAZARD = "41: first half, in the form of a publisher that is taken for the one that came after it (P3)"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_publishing.py::test_who_lost_the_lease_publishes_nothing_and_what_it_sent_goes"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "_fenced", lambda *_: None)
