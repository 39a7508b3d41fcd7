"""A restarted rank treats a partially applied push as complete."""

import pytest

from paramserver.worker.cluster.rank_lease import RankLease
from paramserver.worker.push.asynchronous import AsyncEngine
from paramserver.worker.types.consistency import LINEARIZABLE

NAME = "rank_resumes_at_highest_clock"
HAZARD = "39: one sequence number for all blocks hides half a push (Y2)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_async.py::test_asp_counts_every_push_once",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def highest(self: AsyncEngine, lease: RankLease) -> tuple[int, bool]:
        states = await self.reader.puller.states(consistency=LINEARIZABLE)
        return max(state.clocks[lease.rank] for state in states.values()), False

    monkeypatch.setattr(AsyncEngine, "_first_step", highest)
