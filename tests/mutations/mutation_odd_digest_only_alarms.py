"""A replica whose digest differs from the majority raises an alarm but is not rebuilt."""

import pytest

from paramserver.server.shard.integrity.digests import DigestVerdict
from paramserver.server.shard.integrity.divergence import DivergenceMonitor

NAME = "odd_digest_only_alarms"
HAZARD = "23: memory corruption is detected but not repaired"
CAUGHT_BY = [
    "tests/unit/server/shard/integrity/test_shard_divergence.py::test_divergent_follower_rejects_reads_until_it_is_rebuilt",
    "tests/simulation/test_simulation_diverging.py::test_corrupt_follower_is_rebuilt_and_weights_are_bit_identical",
]


def only_alarm(self: DivergenceMonitor, verdict: DigestVerdict) -> None:
    self._host.alarm(f"a majority of the replicas has a different digest for {verdict.names()}")


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DivergenceMonitor, "_handle_verdict", only_alarm)
