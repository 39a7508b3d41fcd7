"""A read shares a confirmation that began before it arrived, and so can miss an acknowledged write."""

import pytest

from paramserver.server.reads.freshness import Freshness

NAME = "read_joins_earlier_confirmation"
HAZARD = "15: a replica serves stale reads, because they share a confirmation that is older than they are (R9)"
CAUGHT_BY = [
    "tests/unit/server/reads/test_reads_shared_confirmations.py::test_every_read_gets_an_index_that_was_requested_after_it_arrived",
    "tests/simulation/test_simulation_training.py::test_overlapping_reads_share_only_later_confirmations",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    confirm_all, round_to_join = Freshness.confirm_all, Freshness._round_to_join
    wanted: set[int] = set()

    async def noting_groups(self, groups):
        wanted.clear()
        wanted.update(groups)
        return await confirm_all(self, groups)

    def running_round(self):
        joins = self._running is not None and wanted <= self._running.reads.keys()
        return self._running if joins else round_to_join(self)

    monkeypatch.setattr(Freshness, "confirm_all", noting_groups)
    monkeypatch.setattr(Freshness, "_round_to_join", running_round)
