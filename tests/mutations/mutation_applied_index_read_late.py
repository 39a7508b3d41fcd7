"""A lookup that had to wait reports the index that its replica applied after the version was chosen."""

from dataclasses import replace

import pytest

from paramserver.server.reads.local_rows import LocalRows

NAME = "applied_index_read_late"
HAZARD = "15: a quorum read confirms rows that lack the last step (R11)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_stale_reads.py::test_a_quorum_read_does_not_count_a_step_that_is_applied_after_its_version_was_chosen",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    when_ready = LocalRows.when_ready

    async def with_newest_index(self, need, *others, **options):
        part, head = await when_ready(self, need, *others, **options)
        return replace(part, applied=self._applied(need.group)), head

    monkeypatch.setattr(LocalRows, "when_ready", with_newest_index)
