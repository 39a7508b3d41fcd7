"""Replicas compare only the versions that they hash, so wrong weights are served for several steps."""

import pytest

from paramserver.server.shard.integrity import digests

NAME = "crcs_not_compared"
HAZARD = "23: a diverged replica is found only at its next digest"
TESTS = "tests/unit/server/shard/integrity/test_shard_compared_crcs.py"
CAUGHT_BY = [f"{TESTS}::test_a_replica_is_found_in_the_step_in_which_its_weights_differ"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(digests, "crc_as_digest", lambda _: bytes(16))
