"""A server requires all of its features from a peer, even those that the cluster does not use."""

import pytest

from paramserver.consensus.transport.grpc.introduction import Introductions

NAME = "older_peer_is_rejected"
HAZARD = "41: an upgraded server cannot rejoin the servers of the previous release"
CAUGHT_BY = [
    "tests/process/test_process_upgrade.py::test_fault_33_rolling_upgrade_with_old_and_new_workers",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    compare = Introductions._compare_arithmetic

    def requiring_all(self, node, answers):
        return compare(self, node, dict.fromkeys(self._known_answers, b"") | dict(answers))

    monkeypatch.setattr(Introductions, "_compare_arithmetic", requiring_all)
