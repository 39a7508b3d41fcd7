"""A new node is ready only when its running peers can reach it (C8 ready-when-reachable)."""

import asyncio
from types import SimpleNamespace

from paramserver.common.errors import invalid
from paramserver.server.observe.readiness import Readiness
from paramserver.v1 import paramserver_pb2 as pb


class Follower:
    """Node 1, which has caught up with node 2, the leader. `third` is the state of node 3, or None if it is down."""

    def __init__(self, third):
        self.third, self.connected = third, {2}
        groups = SimpleNamespace(addresses={1: "a:1", 2: "b:1", 3: "c:1"}, hosted={}, layout={0: None, 1: None})
        groups.places = lambda group: self.known_members if group else []
        self.known_members = self.leaders_members = []
        self._readiness = Readiness(groups, self, self._status, lambda: "", lambda: frozenset(self.connected))

    async def _status(self, _):
        return pb.NodeStatus(node=1, state="serving", groups=[pb.GroupState(leader_node=2)])

    async def call(self, address, *_):
        if address == "b:1":
            members = [pb.GroupMember(replica=replica, node=node) for replica, node in self.leaders_members]
            groups = [pb.GroupState(group=group, role="leader", serving=True, members=members) for group in (0, 1)]
            return pb.NodeStatus(node=2, state="serving", groups=groups)
        if self.third is None:
            raise invalid("address", "a running node", address)
        return pb.NodeStatus(node=3, state=self.third)

    def problems(self):
        return asyncio.run(self._readiness.problems())


def test_a_new_node_waits_for_a_peer_that_still_has_its_old_address():
    """Stopping the leader next would leave two nodes that cannot talk. A later fault of the peer changes nothing."""
    node = Follower("serving")
    assert node.problems() == ["node 3 is running, but has not connected to this node"]
    node.connected.add(3)
    assert node.problems() == []
    node.connected.remove(3)
    assert node.problems() == []


def test_a_node_is_not_ready_while_it_lacks_a_replica():
    """Group 1 lists a voter that the node has lost. Once the group has dropped it, the node's stale list is ignored."""
    node = Follower(None)
    node.known_members = node.leaders_members = [(1, 1), (2, 2)]
    assert node.problems() == ["group 1 is being rebuilt on this node"]
    node.leaders_members = [(2, 2)]
    assert node.problems() == []


def test_a_peer_that_is_down_or_not_admitted_does_not_delay_readiness():
    assert Follower(None).problems() == Follower("waiting").problems() == []
