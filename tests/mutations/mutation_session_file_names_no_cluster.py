"""A worker does not recognize the cluster that its session file names."""

import pytest

from paramserver.worker.cluster.session import Remembered

NAME = "session_file_names_no_cluster"
HAZARD = "41: a stale address leads a restarted worker to another cluster"
CAUGHT_BY = [
    "tests/unit/worker/test_worker_other_clusters.py::test_a_session_file_leads_past_a_stale_address_to_its_cluster",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Remembered, "is_described_by", lambda self, description: False)
