"""Calls between nodes take a detour while their link is broken (I12 one-broken-link)."""

import asyncio

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.server.peers.groups import Groups
from paramserver.server.peers.relay import DIRECT_AGAIN_S, Relay
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.methods import Method
from tests.unit import skipping

NODES = (1, 2, 3, 4)


class Mesh:
    """Four nodes. `cut` holds the broken links, and `closed` those on which only calls fail."""

    def __init__(self, cut=(), closed=()):
        self.cut, self.closed, self.calls, self.error = set(cut), set(closed), [], None
        addresses = {node: str(node) for node in NODES}
        self.relays = {
            node: Relay(
                Groups(node=node, addresses=addresses, layout={}),
                End(self, node),
                b"c",
                lambda node=node: {other for other in NODES if other != node and (node, other) not in self.cut},
            )
            for node in NODES
        }

    async def reaches(self):
        """Call node 2 from node 1 once."""
        self.calls.clear()
        try:
            return (await self.relays[1].call(2, "2", Method.STATUS, pb.StatusRequest(), 1)).node == 2
        except Refusal:
            return False


class End:
    def __init__(self, mesh, node):
        self._mesh, self._node = mesh, node

    async def call(self, address, method, request, answer, timeout_s):
        mesh, link = self._mesh, (self._node, int(address))
        mesh.calls.append(link)
        await asyncio.sleep(0)
        if link in mesh.cut | mesh.closed:
            raise Refusal.from_detail("DEADLINE_EXCEEDED", "no response", None)
        if method == Method.RELAY.path:
            return await mesh.relays[link[1]].serve(request)
        if mesh.error is not None:
            raise mesh.error
        return pb.NodeStatus(node=link[1])


def test_the_retry_takes_a_detour_until_the_link_is_back():
    async def scenario():
        mesh = Mesh(cut=[(1, 2)])
        assert await asyncio.gather(mesh.reaches(), mesh.reaches()) == [False, False]
        await asyncio.sleep(10 * DIRECT_AGAIN_S)
        assert (await mesh.reaches(), mesh.calls) == (True, [(1, 3), (3, 2)])
        mesh.cut.clear()
        assert (await mesh.reaches(), mesh.calls) == (True, [(1, 2)])

    skipping.run(scenario())


def test_a_closed_port_is_avoided_for_a_while():
    async def scenario():
        mesh = Mesh(closed=[(1, 2)])
        assert [await mesh.reaches() for _ in range(3)] == [False, True, True]
        mesh.closed.clear()
        await asyncio.sleep(DIRECT_AGAIN_S + 1)
        assert (await mesh.reaches(), mesh.calls) == (True, [(1, 2)])

    skipping.run(scenario())


def test_a_useless_relay_is_passed_over():
    async def scenario():
        found = Mesh(cut=[(1, 2), (3, 2)])
        assert [await found.reaches() for _ in range(4)] == [False, False, False, True]
        assert found.calls == [(1, 4), (4, 2)]

    skipping.run(scenario())


@pytest.mark.parametrize("cut", [[], [(1, 2)]])
def test_an_error_of_the_node_is_passed_on_and_keeps_the_route(cut):
    async def scenario():
        mesh = Mesh(cut=cut)
        await mesh.reaches()
        mesh.error = Refusal(Reason.NOT_READY, "it is applying earlier entries")
        with pytest.raises(Refusal, match="applying"):
            await mesh.relays[1].call(2, "2", Method.STATUS, pb.StatusRequest(), 1)
        mesh.error = None
        assert (await mesh.reaches(), len(mesh.calls)) == (True, 1 + len(cut))

    skipping.run(scenario())


@pytest.mark.parametrize(
    "change", [{"cluster": b"other"}, {"method": "Internal/Relay"}, {"node": 9}, {"request": b"\xff"}], ids=str
)
def test_a_relay_forwards_only_valid_calls_to_its_own_nodes(change):
    mesh = Mesh()
    request = pb.RelayRequest(**{"cluster": b"c", "node": 2, "method": "Admin/Status"} | change)
    with pytest.raises(Refusal):
        asyncio.run(mesh.relays[3].serve(request))
    assert not mesh.calls
