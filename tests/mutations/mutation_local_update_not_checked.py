"""A worker trusts its own update of a block, without comparing the digest."""

import pytest

from paramserver.worker.push.local_update import BlockState, LocalStep

NAME = "local_update_not_checked"
HAZARD = "35: a worker continues from a sum that the servers did not apply (S20)"
CAUGHT_BY = ["tests/unit/server/shard/test_shard_staging.py::test_a_worker_keeps_its_update_only_if_the_digest_matches"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    accept = LocalStep._accept

    def trusting(self: LocalStep, block: int, state: BlockState) -> bool:
        self._unverified[block] = state.digest()
        return accept(self, block, state)

    monkeypatch.setattr(LocalStep, "_accept", trusting)
