"""Connect the nodes of a cluster. They first do a gRPC handshake (introduction), then send frames on separate sockets.

A frame is a batch of messages. The transport owns a listener for incoming connections, and one outgoing link per peer.
*Control* connections carry votes, heartbeats and responses. A peer counts as connected while control connections are
open in both directions.

The transport reports every change in a peer's connection to the `Receiver` that was passed to `bind`. If a peer has
restarted, the transport reports the old connection as closed before it reports the new one. When a peer disconnects,
the transport always reports the closure after it has delivered that peer's last control message (C2 closed-connection).
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.transport.grpc.arguments import OpenChannel
from paramserver.consensus.transport.grpc.introduction import DirectoryIdentity, Introductions
from paramserver.consensus.transport.grpc.service import PeerService
from paramserver.consensus.transport.interface import Channel, Envelope, Post, Receiver
from paramserver.consensus.transport.options import TransportOptions
from paramserver.consensus.transport.peer import PeerLink
from paramserver.consensus.transport.security import PlainText, Security
from paramserver.consensus.transport.sockets.listener import FrameListener
from paramserver.consensus.transport.sockets.wire import Origin

LIFE_BYTES = 8


class NodeTransport:
    """The `Transport` of a server. Create and use it only on the event loop's thread.

    Register it on the node's gRPC server, start the server, call `start()`, and wait for
    `introductions.introduced()`. Start the runtime only after that. `addresses` lists every member, including this
    node.
    """

    def __init__(
        self,
        *,
        folder: DirectoryIdentity,
        incarnation: int,
        addresses: Mapping[NodeId, str],
        open_channel: OpenChannel,
        options: TransportOptions | None = None,
        known_answers: Mapping[str, bytes] = MappingProxyType({}),
        life: bytes = b"",
        durability: str = "",
        dial: Mapping[str, str] | None = None,
        peer_listen: str = "",
        security: Security | None = None,
        post: Post | None = None,
    ) -> None:
        """Create the transport. See `Introductions` for `known_answers`, `life` and `durability`.

        Args:
            dial: Maps a peer's address to the address that this node dials instead, such as a proxy or tunnel.
            peer_listen: The host:port on which to receive frames. The default is this node's host and any free port.
            security: Secures the sockets between nodes. None means plain text.
            post: Passes frames from reader threads to the runtime, which can batch them with other threads' work. If it
                is None, each frame is scheduled on the event loop separately.

        Raises:
            ValueError: The options are invalid, or this node is not in `addresses`.
        """
        options = options or TransportOptions()
        problems = options.validate()
        if folder.node not in addresses:
            problems.append(f"node {folder.node} is not among the members {sorted(addresses)}")
        if problems:
            raise ValueError("; ".join(problems))
        self.dropped: Counter[str] = Counter()
        """The number of lost or rejected messages and connections, by reason."""
        self.introductions = Introductions(
            folder,
            incarnation=incarnation,
            members=addresses,
            known_answers=known_answers,
            life=life or os.urandom(LIFE_BYTES),
            durability=durability,
        )
        self.introductions.life_of_connected = self._life_of_connected
        self._receiver: Receiver | None = None
        self._node = folder.node
        self._peer_listen = peer_listen or f"{addresses[folder.node].rpartition(':')[0]}:0"
        self._origin = Origin(folder.cluster, folder.node, folder.uuid, incarnation)
        self._options = options
        self._started = False
        self._dial = dict(dial or {})
        self._open_channel = open_channel
        self._security = security or PlainText()
        self._links = {node: self._link(node, address) for node, address in addresses.items() if node != folder.node}
        self._streams: Counter[NodeId] = Counter()
        """Number of open control connections from each peer to this node."""
        self._lives: dict[NodeId, int] = {}
        self._connected: set[NodeId] = set()
        self._heard: set[NodeId] = set()
        """The peers that have sent a message since their connection state was last reported."""
        self.service = PeerService(introductions=self.introductions, dropped=self.dropped)
        self._listener = FrameListener(
            node=folder.node,
            introductions=self.introductions,
            incoming=self,
            options=options,
            dropped=self.dropped,
            security=self._security,
            post=post,
        )

    # --- Transport --------------------------------------------------------------------------------------------------

    def bind(self, receiver: Receiver) -> None:
        self._receiver = receiver
        self._listener.receiver = self

    def send(self, node: NodeId, channel: Channel, envelopes: Sequence[Envelope]) -> None:
        link = self._links.get(node)
        if link is None:
            self.dropped["no_such_peer"] += len(envelopes)
        elif not link.up:
            self.dropped["peer_not_connected"] += len(envelopes)
        else:
            link.senders[channel].send(envelopes)

    def has_backlog(self, node: NodeId) -> bool:
        link = self._links.get(node)
        return link is not None and link.senders[Channel.BULK].queue.size_bytes > 0

    # --- start and end ----------------------------------------------------------------------------------------------

    def listen(self) -> None:
        """Listen for frames on a port of their own. Raises `OSError` if the port cannot be bound.

        The node must also serve the handshake, `service.handlers()`, on a gRPC server with `server_options`.
        """
        self.introductions.peer_port = self._listener.listen(self._peer_listen)

    def start(self) -> None:
        """Connect to the peers, and reconnect whenever a connection breaks. A second call does nothing."""
        if not self._started:
            self._started = True
            for link in self._links.values():
                link.start()

    async def close(self) -> None:
        self._listener.close()
        await asyncio.gather(*(link.close() for link in self._links.values()))

    @property
    def connected(self) -> frozenset[NodeId]:
        """Peers with open control connections in both directions."""
        return frozenset(self._connected)

    # --- membership changes -----------------------------------------------------------------------------------------

    async def admit(self, node: NodeId, address: str, uuid: bytes) -> None:
        """Durably record a node that the metadata group (group 0) has admitted, and connect to it.

        From then on, any other data directory that claims this node ID is rejected.
        """
        if node == self._node:
            raise ValueError(f"node {node} is this node")
        link, known = self._links.get(node), self.introductions.known(node)
        if link is not None and link.address == address and known == uuid:
            return
        await self.introductions.admit(node, address, uuid)
        if link is not None and known == uuid and link.up and link.keeps_connection(address):
            return
        if link is not None and link.address == address and known is None:
            return  # The existing link will perform the handshake.
        await self._unlink(node)
        link = self._links[node] = self._link(node, address)
        if self._started:
            link.start()

    async def dismiss(self, node: NodeId) -> None:
        """Durably remove a node that has left the cluster. Stop dialling it, and reject its connections."""
        await self.introductions.dismiss(node)
        await self._unlink(node)

    def _link(self, node: NodeId, address: str) -> PeerLink:
        return PeerLink(
            node=node,
            address=address,
            dial=self._dial,
            open_channel=self._open_channel,
            origin=self._origin,
            introductions=self.introductions,
            options=self._options,
            dropped=self.dropped,
            security=self._security,
            changed=self._link_changed(node),
        )

    async def _unlink(self, node: NodeId) -> None:
        link = self._links.pop(node, None)
        # Forget the peer's incarnation (its number of starts). If the node ID is reused with a new data directory, the
        # count starts again at 1.
        self._lives.pop(node, None)
        self._update_connected(node)
        if link is not None:
            await link.close()

    # --- which peers are connected ----------------------------------------------------------------------------------

    async def _life_of_connected(self, node: NodeId) -> bytes | None:
        link = self._links.get(node)
        return await link.ask_life() if link is not None and link.up else b""

    def _link_changed(self, node: NodeId) -> Callable[[bool], None]:
        return lambda _: self._update_connected(node)

    def control_connection(self, node: NodeId, *, incarnation: int, opened: bool) -> None:
        """Record that a control connection from a peer opened or closed."""
        if opened and incarnation > self._lives.get(node, 0):
            self._lives[node] = incarnation
            self._report(node, connected=False)
        self._streams[node] += 1 if opened else -1
        if opened and node in self._links:
            self._links[node].peer_connected()
        self._update_connected(node)
        if not self._streams[node] and node in self._heard:
            # The closure was already reported when the outgoing connection closed, but a message arrived afterwards. A
            # late heartbeat can make a dead leader look alive, so report the closure again.
            self.connection(node, closed=True)

    def _update_connected(self, node: NodeId) -> None:
        link = self._links.get(node)
        self._report(node, connected=link is not None and link.up and self._streams[node] > 0)

    def _report(self, node: NodeId, *, connected: bool) -> None:
        if connected == (node in self._connected):
            return
        if connected:
            self._connected.add(node)
        else:
            self._connected.discard(node)
        self.connection(node, closed=not connected)

    # --- callbacks from the listener --------------------------------------------------------------------------------

    def received(self, node: NodeId, envelopes: Sequence[Envelope]) -> None:
        self._heard.add(node)
        if self._receiver is not None:
            self._receiver.received(node, envelopes)

    def connection(self, node: NodeId, *, closed: bool) -> None:
        self._heard.discard(node)
        if self._receiver is not None:
            self._receiver.connection(node, closed=closed)
