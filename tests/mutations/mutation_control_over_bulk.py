"""Control messages are queued behind payloads on the bulk connection."""

import pytest

from paramserver.consensus.transport.interface import Channel
from paramserver.consensus.transport.nodes import NodeTransport

NAME = "control_over_bulk"
HAZARD = "30: heartbeats stuck behind a large entry start elections"
CAUGHT_BY = [
    "tests/unit/consensus/transport/test_grpc_transport.py::test_heartbeats_do_not_wait_behind_payload",
    "tests/unit/consensus/transport/test_grpc_cluster.py::test_blocked_bulk_connection_causes_no_election",
    "tests/unit/consensus/transport/test_grpc_cluster.py::test_election_succeeds_while_bulk_connections_are_blocked",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    send = NodeTransport.send
    monkeypatch.setattr(
        NodeTransport, "send", lambda self, node, _, envelopes: send(self, node, Channel.BULK, envelopes)
    )
