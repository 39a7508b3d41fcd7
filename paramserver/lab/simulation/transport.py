"""Connects simulated servers by address, after the real handshake. It takes the place of `NodeTransport`'s sockets.

The simulated network knows only machines. Which node a machine is, and whether its frames are accepted, follows from
the handshakes alone.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping, Sequence

from google.protobuf.message import Message

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.network import Network
from paramserver.consensus.storage.errors import StorageFailed
from paramserver.consensus.transport.grpc.introduction import Introductions
from paramserver.consensus.transport.grpc.service import SERVICE
from paramserver.consensus.transport.interface import Channel, Envelope, Receiver
from paramserver.consensus.transport.options import TransportOptions
from paramserver.consensus.transport.sockets.wire import Origin
from paramserver.consensus.v1 import consensus_pb2 as pb
from paramserver.lab.simulation.calls import Caller, address_of, node_of, unavailable
from paramserver.net.identity import ClusterIdentity, Metadata
from paramserver.server.peers.unary_client import Answer, UnaryClient

log = logging.getLogger("paramserver")

OPTIONS = TransportOptions()
REFUSAL_S = 0.002
"""The time after which a machine without a server refuses a connection."""


class MachineCalls(UnaryClient):
    """Makes one machine's calls. They time out if a link is cut, or if the callee has vanished (`is_silent`)."""

    def __init__(
        self,
        caller: Caller,
        machine: NodeId,
        is_silent: Callable[[NodeId], bool],
        named: Callable[[], Metadata] = tuple,
    ) -> None:
        super().__init__(named=named)
        self._caller = caller
        self._machine = machine
        self._is_silent = is_silent

    async def call(
        self,
        address: str,
        method: str,
        request: Message,
        answer: type[Answer],
        timeout_s: float,
        *,
        patient: bool = False,
        any_cluster: bool = False,
        cluster: ClusterIdentity | None = None,
    ) -> Answer:
        callee, hosts = self._caller.find(address), self._caller.cluster
        # TCP needs both directions.
        is_cut = not (hosts.network.passes(self._machine, callee) and hosts.network.passes(callee, self._machine))
        if is_cut or self._is_silent(callee):
            await asyncio.sleep(timeout_s)
            raise Refusal.from_detail("DEADLINE_EXCEEDED", f"no response within {timeout_s:g} s", None)
        if not hosts.nodes[callee].running:
            await asyncio.sleep(REFUSAL_S)
            raise unavailable("connection refused")
        metadata = () if any_cluster else cluster.metadata() if cluster else self._named()
        return answer.FromString(
            await self._caller.unary(callee, method, request.SerializeToString(), timeout_s, metadata)
        )

    async def exchange(
        self, address: str, method: str, request: Message, answer: type[Answer], timeout_s: float
    ) -> Answer:
        return await self.call(address, method, request, answer, timeout_s)


class HandshakingTransport:
    """The transport of one process on `machine`. `peer_on` returns the transport that runs on another machine."""

    def __init__(
        self,
        network: Network,
        machine: NodeId,
        origin: Origin,
        introductions: Introductions,
        *,
        addresses: Mapping[NodeId, str],
        unary: UnaryClient,
        peer_on: Callable[[NodeId], HandshakingTransport | None],
    ) -> None:
        self.introductions = introductions
        introductions.life_of_connected = self._life_of_connected
        self.connected: set[NodeId] = set()
        self.watch: Callable[[Sequence[Envelope]], None] = lambda _: None
        """Called with everything that the runtime sends, even if there is no connection."""
        self._network = network
        self._machine = machine
        self._origin = origin
        self._unary = unary
        self._peer_on = peer_on
        self._addresses = {node: address for node, address in addresses.items() if node != origin.node}
        self._receiver: Receiver | None = None
        self._is_started = False
        self._links: dict[NodeId, asyncio.Task[None]] = {}
        self._wake: dict[NodeId, asyncio.Event] = {}
        self._open: set[NodeId] = set()
        """The machines to which the simulated network has a connection."""
        self._outgoing: dict[NodeId, NodeId] = {}
        """The machine of each node that accepts this node's frames."""
        self._incoming: dict[NodeId, NodeId] = {}
        """The node on each machine whose frames this node accepts."""

    # --- `Transport`

    def bind(self, receiver: Receiver) -> None:
        self._receiver = receiver

    def send(self, node: NodeId, channel: Channel, envelopes: Sequence[Envelope]) -> None:
        self.watch(envelopes)
        if (machine := self._outgoing.get(node)) is not None:
            self._network.send(self._machine, machine, channel, tuple(envelopes))

    def has_backlog(self, node: NodeId) -> bool:
        return node in self._outgoing and self._network.has_backlog(self._machine, self._outgoing[node])

    # --- `member.Transport`

    def start(self) -> None:
        if not self._is_started:
            self._is_started = True
            for node in self._addresses:
                self._dial(node)

    async def admit(self, node: NodeId, address: str, uuid: bytes) -> None:
        known = self.introductions.known(node)
        if (self._addresses.get(node), known) == (address, uuid):
            return
        await self.introductions.admit(node, address, uuid)
        at = address_of(self._outgoing[node]) if node in self._outgoing else ""
        if known == uuid and at and at in (address, self.introductions.addresses.get(node)):
            self._addresses[node] = address
        elif self._addresses.get(node) != address or known is not None:
            self._hang_up(node)
            self._addresses[node] = address
            self._dial(node)

    async def dismiss(self, node: NodeId) -> None:
        await self.introductions.dismiss(node)
        self._hang_up(node)
        self._addresses.pop(node, None)

    # --- the simulated network's `Receiver`, whose nodes are machines

    def received(self, node: NodeId, envelopes: Sequence[Envelope]) -> None:
        if (sender := self._incoming.get(node)) is not None and self._receiver is not None:
            self._receiver.received(sender, envelopes)

    def connection(self, node: NodeId, *, closed: bool) -> None:
        if closed:
            self._open.discard(node)
            self._disconnect(node)
        else:
            self._open.add(node)
            for peer in self._links.keys() - self._outgoing.keys():
                self._wake[peer].set()

    # --- links

    def _dial(self, node: NodeId) -> None:
        if self._is_started:
            self._wake[node] = asyncio.Event()
            self._links[node] = asyncio.create_task(self._keep_connected(node), name=f"peer-{node}")

    async def _keep_connected(self, node: NodeId) -> None:
        """Alternate between the recorded address and the one that the peer has reported, as `PeerLink` does."""
        wake, logged, as_reported = self._wake[node], "", False
        while True:
            wake.clear()
            reported = self.introductions.addresses.get(node, "")
            address = reported if as_reported and reported else self._addresses[node]
            refusal = await self._introduce(node, address)
            if refusal == "":
                self._open_link(node, node_of(address))
            elif refusal not in (None, logged):
                log.error("%s", logged := refusal or "")
            if node not in self._outgoing:
                as_reported = not as_reported
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(OPTIONS.reconnect_ms_max / 1000):
                        await wake.wait()
            while node in self._outgoing:
                wake.clear()
                await wake.wait()

    async def _introduce(self, node: NodeId, address: str) -> str | None:
        """Return the rejection, "" on success, or None if the handshake did not take place."""
        try:
            response = await self._call_introduce(node, address, OPTIONS.introduce_ms / 1000)
            return await self.introductions.handle_response(node, response)
        except Refusal, StorageFailed:
            self.introductions.handle_silence(node)
            return None

    async def _call_introduce(self, node: NodeId, address: str, timeout_s: float) -> pb.IntroduceResponse:
        path, request = f"/{SERVICE}/Introduce", self.introductions.request(node)
        return await self._unary.call(address, path, request, pb.IntroduceResponse, timeout_s, any_cluster=True)

    async def _life_of_connected(self, node: NodeId) -> bytes | None:
        if node not in self._outgoing:
            return b""
        try:
            return (
                await self._call_introduce(node, address_of(self._outgoing[node]), OPTIONS.introduce_ms / 2000)
            ).life
        except Refusal as refusal:
            return None if refusal.code == "DEADLINE_EXCEEDED" else b""

    def _open_link(self, node: NodeId, machine: NodeId) -> None:
        """Send the hello that opens a connection for frames."""
        peer = self._peer_on(machine)
        if peer is None or machine not in self._open or self._machine not in peer._open:
            return
        if peer._origin.node_uuid == self.introductions.known(node) and not peer.introductions.refusal_of_sender(
            self._origin
        ):
            self._outgoing[node] = machine
            peer._incoming[self._machine] = self._origin.node
            self._update(node)
            peer._notice(lambda: peer._opened(self._origin.node))

    def _opened(self, node: NodeId) -> None:
        if node in self._links and node not in self._outgoing:
            self._wake[node].set()
        self._update(node)

    def _hang_up(self, node: NodeId) -> None:
        if (link := self._links.pop(node, None)) is not None:
            link.cancel()
        machines = {machine for machine, sender in self._incoming.items() if sender == node}
        for machine in sorted(machines | {self._outgoing.get(node, 0)} - {0}):
            self._network.connections.reset(self._machine, machine)
            self._disconnect(machine)

    def _disconnect(self, machine: NodeId) -> None:
        nodes = {node for node, target in self._outgoing.items() if target == machine}
        for node in nodes:
            del self._outgoing[node]
            self._wake[node].set()
        for node in sorted(nodes | {self._incoming.pop(machine, 0)} - {0}):
            self._update(node)

    def _notice(self, action: Callable[[], None]) -> None:
        self._network.host(self._machine).later(0, "", action)

    def _update(self, node: NodeId) -> None:
        is_connected = node in self._outgoing and node in self._incoming.values()
        if is_connected != (node in self.connected):
            (self.connected.add if is_connected else self.connected.remove)(node)
            if self._receiver is not None:
                self._receiver.connection(node, closed=not is_connected)
