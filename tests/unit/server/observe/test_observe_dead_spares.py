"""The metrics ignore a node that is down and has no replica, so that it fires no alert (I11 health-counts-voters)."""

import asyncio
import re

from paramserver.consensus.core.interface import Configuration
from paramserver.server.observe.load import Load
from paramserver.server.observe.steps import StepFigures
from paramserver.server.peers.groups import Groups
from paramserver.v1 import paramserver_pb2 as pb
from tests.unit.server.observe.metrics_helpers import Clock, metrics


def test_only_nodes_that_respond_or_have_a_replica_are_counted():
    """Nodes 3 and 5 are down. Group 0 once had a voter on node 5, and this node has no replica of it to know better."""

    async def status(_):
        peers = [pb.PeerPace(node=node, connected=node in (2, 4)) for node in (2, 3, 4, 5)]
        return pb.NodeStatus(node=1, state="serving", pace=pb.NodePace(peers=peers))

    groups = Groups(node=1, addresses={}, layout={0: Configuration((2, 3, 5)), 1: Configuration((1, 2, 3))})
    collector = metrics([], Load(), StepFigures(Clock()))
    collector._status, collector._holders = status, groups.certain_holders
    text = asyncio.run(collector.text()).decode()
    assert "paramserver_cluster_nodes 4.0" in text
    assert re.findall(r'peer_connected{node="(.)"} (.)', text) == [("2", "1"), ("3", "0"), ("4", "1")]
