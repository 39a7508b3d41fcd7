"""The leader compares its own digest with itself instead of with the follower's."""

import pytest

from paramserver.server.shard.integrity.digests import DigestExchange

NAME = "own_digest_compared_with_itself"
HAZARD = "23: a replica with other weights raises no alarm (D1)"
CAUGHT_BY = [
    "tests/unit/server/shard/integrity/test_shard_digests.py::test_flipped_bit_raises_one_alarm_with_its_location",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    compare = DigestExchange._compare
    monkeypatch.setattr(
        DigestExchange, "_compare", lambda self, replica, key, theirs, own: compare(self, replica, key, own, own)
    )
