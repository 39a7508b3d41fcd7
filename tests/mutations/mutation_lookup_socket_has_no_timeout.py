"""The real socket of a lookup gets no timeout."""

import pytest

from paramserver.worker.transport.prepared_connections import LaneConnection

NAME = "lookup_socket_has_no_timeout"
HAZARD = "28: a frozen server blocks a reader beyond its timeout (R12)"
CAUGHT_BY = [
    "tests/unit/worker/test_worker_lane_connection.py::test_a_blocking_lookup_leaves_a_silent_server",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LaneConnection, "_set_timeout", lambda self, timeout_s: None)
