"""The process of one part that did not hear of a rollback publishes what follows the version that is gone."""

import pytest

from paramserver.worker.cluster.catalogue import PublishedVersion
from paramserver.worker.publish.publishing import Publishing

NAME = "missed_rollback_goes_on"
HAZARD = "37: in the form of a version whose parts follow different ones (P1)"
CAUGHT_BY = [
    "tests/unit/worker/publish/test_published_sending.py::test_who_missed_a_rollback_is_refused_before_anything_is_sent",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def unasked(publishing: Publishing, _: int) -> tuple[PublishedVersion, ...]:
        return (await publishing._to.catalogue.describe_again(publishing._model)).published

    monkeypatch.setattr(Publishing, "go_on", unasked)
