import pytest

from paramserver.consensus.core.replica.progress import Progress

NAME = "forgetful_replica_counts"
HAZARD = "23: a replica that may have lost entries counts toward commit and check-quorum (W7 forgetful-replicas)"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_rejoin.py::test_forgetful_acknowledgement_does_not_count_for_commit",
    "tests/unit/consensus/core/test_core_rejoin.py::test_forgetful_replica_does_not_count_for_check_quorum",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Progress.record_answer

    def never_forgetful(self: Progress, *, forgetful: bool) -> bool:
        return original(self, forgetful=False)

    monkeypatch.setattr(Progress, "record_answer", never_forgetful)
