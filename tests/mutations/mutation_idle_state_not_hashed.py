"""The last version of an idle model gets no digest, so scrubbing cannot verify its optimizer state."""

import pytest

from paramserver.server.shard.integrity.idle_hashing import IdleHashing

NAME = "idle_state_not_hashed"
HAZARD = "23: the optimizer state of an idle model is corrupted unnoticed"
TESTS = "tests/unit/server/shard/integrity/test_shard_compared_crcs.py"
CAUGHT_BY = [
    f"{TESTS}::test_a_wrong_optimizer_state_is_found_after_the_last_step",
    f"{TESTS}::test_a_single_idle_replica_finds_its_own_corruption",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(IdleHashing, "tick", lambda _: None)
