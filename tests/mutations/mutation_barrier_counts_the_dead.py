"""A barrier counts arrivals without a roll call, so a restarted rank counts twice."""

import pytest

from paramserver.server.catalogue.locks.barriers import BarrierParties

NAME = "barrier_counts_the_dead"
HAZARD = "33: a barrier counts a dead party and its replacement (L4)"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_locks.py::test_a_party_that_died_does_not_count_with_its_replacement",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def reached(self: BarrierParties) -> int | None:
        steps = sorted((arrival.step for arrival in self.arrivals), reverse=True)
        return steps[self.parties - 1] if len(steps) >= self.parties else None

    monkeypatch.setattr(BarrierParties, "reached", reached)
