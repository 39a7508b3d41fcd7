"""Servers know each other only by number, and record whichever data directory a peer shows."""

import pytest

from paramserver.consensus.transport.grpc.introduction import Introductions

NAME = "wiped_peer_is_accepted"
HAZARD = "7: a wiped server votes with its old identity (I2)"
CAUGHT_BY = [
    "tests/process/test_server.py::test_wiped_node_cannot_rejoin_under_old_id",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    remember = Introductions._remember

    async def replacing(self, node, uuid):
        if self.known(node) not in (None, uuid):
            self._folder.replace_peer(node, uuid)
        return await remember(self, node, uuid)

    monkeypatch.setattr(Introductions, "_remember", replacing)
    monkeypatch.setattr(Introductions, "_contradiction", lambda self, node, run: "")
    monkeypatch.setattr(Introductions, "_note_predecessor", lambda self, request: None)
