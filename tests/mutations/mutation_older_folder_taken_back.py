"""Nodes do not track the starts of their peers, so a node can rejoin with an old copy of its data directory."""

import pytest

from paramserver.consensus.transport.grpc.introduction import Introductions

NAME = "older_folder_taken_back"
HAZARD = "7: restoring an old copy of the data directory rolls back the term and vote"
CAUGHT_BY = ["tests/unit/consensus/transport/test_grpc_transport.py::test_rolled_back_data_directory_is_rejected"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Introductions, "_contradiction", lambda self, node, run: "")
