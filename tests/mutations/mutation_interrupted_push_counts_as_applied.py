"""A restarted rank takes the position of its last record for applied, even if that push was interrupted."""

import pytest

from paramserver.worker.push.positions import Positions

NAME = "interrupted_push_counts_as_applied"
HAZARD = "39: a restart skips the rest of an interrupted batch"
CAUGHT_BY = [
    "tests/simulation/api/test_api_online.py::test_half_a_push_is_repeated_exactly_also_from_a_checkpoint",
    "tests/simulation/api/test_api_online.py::test_elastic_rank_repeats_only_a_batch_whose_outcome_is_unknown",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    restore = Positions.restore

    async def without_pending(self, step):
        await restore(self, step)
        if self.pending is not None:
            self._end(certain=True)

    monkeypatch.setattr(Positions, "restore", without_pending)
