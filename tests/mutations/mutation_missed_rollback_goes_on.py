"""The publisher of one part misses a rollback, and continues from the discarded version."""

import pytest

from paramserver.worker.cluster.catalogue import PublishedVersion
from paramserver.worker.publish.publishing import Publishing

NAME = "missed_rollback_goes_on"
HAZARD = "37: the parts of one version are based on different earlier versions (P1)"
CAUGHT_BY = [
    "tests/unit/worker/publish/test_published_sending.py::test_publisher_that_missed_a_rollback_sends_nothing",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def unasked(publishing: Publishing, _: int) -> tuple[PublishedVersion, ...]:
        return (await publishing._to.catalogue.describe_again(publishing._model)).published

    monkeypatch.setattr(Publishing, "go_on", unasked)
