"""A node's features are unknown until it has connected, even if it holds no replica."""

import pytest

from paramserver.server.membership.node_features import NodeFeatures

NAME = "features_only_from_handshakes"
HAZARD = "23: a dead node keeps a rebuilt leader from using any feature"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_a_rebuilt_server_knows_a_dead_nodes_features"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def of_peers(self):
        groups = self._parts.groups
        return {node: self._introductions.features_of(node) for node in groups.addresses if node != groups.node}

    monkeypatch.setattr(NodeFeatures, "_of_peers", of_peers)
    monkeypatch.setattr(NodeFeatures, "_holders", lambda self: self._parts.groups.addresses.keys())
