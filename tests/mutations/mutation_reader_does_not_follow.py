"""A handle without a rank raises after a change, as a worker's handle does."""

import pytest

from paramserver.worker.api.model.following import Following

NAME = "reader_does_not_follow"
HAZARD = "15: a change of the model fails its readers (T13)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_following.py::test_lookups_follow_changes_and_a_division",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def once(self, names, attempt):
        return await attempt(self.reader_for(names))

    monkeypatch.setattr(Following, "read", once)
