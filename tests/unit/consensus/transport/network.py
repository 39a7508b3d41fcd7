"""Transport endpoints that share one event loop and connect over free loopback ports."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress

import grpc.aio

from paramserver.consensus.core.interface import Heartbeat, NodeId
from paramserver.consensus.transport.grpc.arguments import server_options
from paramserver.consensus.transport.interface import Envelope
from paramserver.consensus.transport.nodes import NodeTransport
from paramserver.consensus.transport.options import TransportOptions
from paramserver.consensus.transport.security import Security
from paramserver.net.channels import open_async_channel
from paramserver.processes.patience import Patience
from paramserver.processes.ports import ReservedPorts

CLUSTER = b"cluster-for-test"
FAST = TransportOptions(reconnect_ms_min=20, reconnect_ms_max=50, introduce_ms=10_000)
"""Fast reconnects and a long handshake timeout, so that a slow machine causes no extra broken connections."""


class MockIdentity:
    """An in-memory mock of a data directory's identity file."""

    def __init__(self, node: NodeId, *, cluster: bytes = CLUSTER, uuid: bytes = b"", activated: bool = False) -> None:
        self.cluster = cluster
        self.node = node
        self.protocol = "raft"
        self.uuid = uuid or bytes([node]) * 16
        self.peers: dict[NodeId, bytes] = {}
        self.activated = activated
        self.joined = False
        self.founding = b""
        self.lives: dict[NodeId, tuple[int, bytes]] = {}
        self.runs: dict[int, bytes] = {}
        self.features: dict[NodeId, frozenset[str]] = {}

    def remember_peer(self, node: NodeId, uuid: bytes) -> None:
        self.peers[node] = uuid

    def replace_peer(self, node: NodeId, uuid: bytes) -> None:
        if self.peers.get(node) != uuid:
            self.lives.pop(node, None)
        self.peers[node] = uuid

    def forget_peer(self, node: NodeId) -> None:
        self.peers.pop(node, None)
        self.lives.pop(node, None)

    def meet(self, node: NodeId, uuid: bytes, incarnation: int, life: bytes) -> None:
        self.lives[node] = (incarnation, life)

    def remember_features(self, node: NodeId, uuid: bytes, features) -> None:
        self.features = {**self.features, node: frozenset(features)}

    def activate(self) -> None:
        self.activated = True


class Inbox:
    """A `Receiver` that records all messages and connection events."""

    def __init__(self) -> None:
        self.envelopes: list[tuple[NodeId, Envelope]] = []
        self.connections: list[tuple[NodeId, bool]] = []

    def received(self, node: NodeId, envelopes: Sequence[Envelope]) -> None:
        self.envelopes += [(node, envelope) for envelope in envelopes]

    def connection(self, node: NodeId, *, closed: bool) -> None:
        self.connections.append((node, closed))

    def rounds(self) -> list[int]:
        return [envelope.message.round for _, envelope in self.envelopes if isinstance(envelope.message, Heartbeat)]


reserved: list[ReservedPorts] = []
"""Ports stay reserved until the test ends, so that no other process takes one before its server binds it."""


def addresses(count: int) -> dict[NodeId, str]:
    reserved.append(ports := ReservedPorts(count))
    return {node: f"{ports.host}:{port}" for node, port in enumerate(ports.numbers, start=1)}


class Endpoint:
    """One node's endpoint: a gRPC server and its transport."""

    def __init__(
        self,
        identity: MockIdentity,
        members: dict[NodeId, str],
        *,
        incarnation: int = 1,
        known_answers: Mapping[str, bytes] | None = None,
        durability: str = "",
        options: TransportOptions = FAST,
        security: Security | None = None,
    ) -> None:
        self.identity = identity
        self.members = members
        self.transport = NodeTransport(
            folder=identity,
            incarnation=incarnation,
            addresses=members,
            open_channel=open_async_channel,
            options=options,
            known_answers=known_answers or {},
            durability=durability,
            security=security,
        )
        self.inbox = Inbox()
        self.transport.bind(self.inbox)
        self.server = grpc.aio.server(options=server_options(options))
        self.server.add_generic_rpc_handlers((self.transport.service.handlers(),))
        self.transport.listen()
        assert self.server.add_insecure_port(members[identity.node]) != 0

    async def start(self) -> None:
        await self.server.start()
        self.transport.start()

    async def stop(self) -> None:
        await self.transport.close()
        await self.server.stop(None)

    async def abort(self) -> None:
        """Stop the server before the transport, to approximate a crash."""
        await self.server.stop(None)
        await self.transport.close()


async def until(condition: Callable[[], bool], seconds: float = 15.0) -> None:
    patience = Patience(seconds)
    while not condition():
        assert not patience.over, "timed out waiting for the condition"
        await asyncio.sleep(0.002)


@asynccontextmanager
async def endpoints(count: int, security: Security | None = None) -> AsyncIterator[list[Endpoint]]:
    """Yield `count` connected endpoints. `security` applies to their peer sockets, not to gRPC."""
    members = addresses(count)
    started = [Endpoint(MockIdentity(node), members, security=security) for node in members]
    try:
        for end in started:
            await end.start()
        await until(lambda: all(len(end.transport.connected) == count - 1 for end in started))
        yield started
    finally:
        for end in started:
            with suppress(Exception):
                await end.stop()
