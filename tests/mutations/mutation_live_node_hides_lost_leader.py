"""Any heartbeat of the leader's node restarts the election timers, even in a group that it no longer leads."""

import pytest

from paramserver.consensus.runtime.node import NodeRuntime

NAME = "live_node_hides_lost_leader"
HAZARD = "17: followers trust a leader that has stopped, because its node is alive"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_heartbeats.py::test_a_live_node_does_not_hide_a_leader_that_has_stopped",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    received = NodeRuntime._node_heartbeat_received

    def trusting(self, node, message):
        received(self, node, message)
        for handle in self.groups.values():
            leader, _, term = handle.leader()
            handle.contact(node, leader, term)

    monkeypatch.setattr(NodeRuntime, "_node_heartbeat_received", trusting)
