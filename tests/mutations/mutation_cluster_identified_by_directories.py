"""A session file keeps the data directories of its first day, and they identify the cluster."""

from dataclasses import replace

import pytest

from paramserver.net.identity import ClusterIdentity
from paramserver.worker.cluster.session_follower import SessionFollower

NAME = "cluster_identified_by_directories"
HAZARD = "23: no worker can restart once every server has been rebuilt"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[every server rebuilt]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    begun_anew = ClusterIdentity.begun_anew
    monkeypatch.setattr(ClusterIdentity, "begun_anew", lambda one, other: begun_anew(replace(one, founding=b""), other))
    monkeypatch.setattr(SessionFollower, "changed", lambda self: None)
