"""The `Transport` between the nodes of a cluster: introductions over grpc.aio, frames over separate sockets.

Owns one link to each peer, the listener, and whether a peer is connected. Invariants: a peer counts as connected while
control connections are open in both directions; each change is reported once; if a peer has restarted, a break is
reported first; a peer's last control message is always followed by the report of a break (C2 closed-connection). Must
not know: groups, what messages mean, who owns the gRPC server.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType

import grpc.aio

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.transport.errors import FolderOutdated, FolderReplaced, IntroductionRefused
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
REPORT_S = 1.0
"""How often a node with a new folder reports the members that it waits for."""


class NodeTransport:
    """Made and used on the event loop's thread only.

    Register it on the node's gRPC server, start the server, call `start()`, wait for `introduced()`, and only then
    start the runtime. `addresses` holds every member, this node too."""

    def __init__(
        self,
        *,
        folder: DirectoryIdentity,
        incarnation: int,
        addresses: Mapping[NodeId, str],
        open_channel: OpenChannel,
        options: TransportOptions | None = None,
        known_answers: Mapping[str, bytes] = MappingProxyType({}),
        durability: str = "",
        dial: Mapping[str, str] | None = None,
        peer_listen: str = "",
        security: Security | None = None,
        post: Post | None = None,
    ) -> None:
        """`known_answers`, `durability`: see `Introductions`. `dial`: addresses that must be dialled at another one
        from this node (a proxy, a tunnel); other nodes are not told of it. `peer_listen`: host:port at which this node
        takes frames of others; by default the host of its address with any free port. `security`: of the sockets
        between nodes; None: plain text. `post`: by which threads hand over what they received, so that the host handles
        it together with what other threads tell it; None: each frame alone. Raises `ValueError` for invalid options, or
        when this node is not in `addresses`."""
        options = options or TransportOptions()
        problems = options.validate()
        if folder.node not in addresses:
            problems.append(f"node {folder.node} is not among the members {sorted(addresses)}")
        if problems:
            raise ValueError("; ".join(problems))
        self.dropped: Counter[str] = Counter()
        """Messages and connections that were lost or refused, by reason."""
        self.introductions = Introductions(
            folder,
            incarnation=incarnation,
            members=addresses,
            known_answers=known_answers,
            life=os.urandom(LIFE_BYTES),
            durability=durability,
        )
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
        """Peers that sent a message since the last report about them."""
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
            return
        link.send(channel, envelopes)

    # --- start and end ----------------------------------------------------------------------------------------------

    def register(self, server: grpc.aio.Server) -> None:
        """Take introductions on the node's gRPC server, which must be made with `server_options`, and frames on another
        port. Raises `OSError` when that port can't be bound."""
        server.add_generic_rpc_handlers((self.service.handlers(),))
        self.introductions.peer_port = self._listener.listen(self._peer_listen)

    def start(self) -> None:
        """Connect to the peers, and again whenever a connection breaks."""
        self._started = True
        for link in self._links.values():
            link.start()

    async def introduced(self, waiting: Callable[[list[NodeId]], None] | None = None) -> None:
        """Wait until this node may vote and acknowledge: every member must have confirmed its folder, now or before an
        earlier start. `waiting` is called about once a second with the members that are missing. Raises
        `IntroductionRefused` when a member refuses this node."""
        introductions = self.introductions
        while not introductions.activated:
            if introductions.refusals:
                raise self._refused()
            missing = introductions.missing()
            if not missing:
                await introductions.activate()
                return
            introductions.changed.clear()
            try:
                async with asyncio.timeout(REPORT_S):
                    await introductions.changed.wait()
            except TimeoutError:
                if waiting is not None:
                    waiting(missing)

    def _refused(self) -> IntroductionRefused:
        introductions = self.introductions
        text = "; ".join(text for _, text in sorted(introductions.refusals.items()))
        if introductions.outdated.is_set():
            return FolderOutdated(text)
        return FolderReplaced(text) if introductions.other_folder else IntroductionRefused(text)

    async def outdated(self) -> FolderOutdated:
        """Returns when a member reports that it has met this node's folder with a later incarnation: then the folder is
        an old copy, and must not take part. Otherwise never returns."""
        await self.introductions.outdated.wait()
        return FolderOutdated("; ".join(text for _, text in sorted(self.introductions.refusals.items())))

    def check_folder(self) -> None:
        """Raises `FolderOutdated` if a member has reported that already."""
        if self.introductions.outdated.is_set():
            raise self._refused()

    async def close(self) -> None:
        self._listener.close()
        await asyncio.gather(*(link.close() for link in self._links.values()))

    @property
    def connected(self) -> frozenset[NodeId]:
        """Peers with open control connections in both directions."""
        return frozenset(self._connected)

    # --- members that come and go -------------------------------------------------------------------------------------

    async def admit(self, node: NodeId, address: str, uuid: bytes) -> None:
        """Group 0 decided that the node belongs to the cluster, at this address and with this folder only. That is
        durable when this returns. From then on the node is dialled, and another folder with its number is refused."""
        if node == self._node:
            raise ValueError(f"node {node} is this node")
        link, known = self._links.get(node), self.introductions.known(node)
        if link is not None and link.address == address and known == uuid:
            return
        await self.introductions.admit(node, address, uuid)
        if link is not None and known == uuid and link.up and link.at == address:
            link.address = address  # The node has moved, and is connected at its new address already.
            return
        if link is not None and link.address == address and known is None:
            return  # The link is there already, and introduces the two nodes.
        await self._unlink(node)
        link = self._links[node] = self._link(node, address)
        if self._started:
            link.start()

    async def dismiss(self, node: NodeId) -> None:
        """The node has left the cluster: it is not dialled any more, and refused when it connects. That is durable when
        this returns."""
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
        # The next folder with that number begins with incarnation 1 again.
        self._lives.pop(node, None)
        self._update_connected(node)
        if link is not None:
            await link.close()

    # --- which peers are connected ----------------------------------------------------------------------------------

    def _link_changed(self, node: NodeId) -> Callable[[bool], None]:
        return lambda _: self._update_connected(node)

    def control_connection(self, node: NodeId, *, incarnation: int, opened: bool) -> None:
        """A control connection from a peer was opened or closed."""
        if opened and incarnation > self._lives.get(node, 0):
            self._lives[node] = incarnation
            self._report(node, connected=False)
        self._streams[node] += 1 if opened else -1
        if opened and node in self._links:
            self._links[node].peer_connected()
        self._update_connected(node)
        if not self._streams[node] and node in self._heard:
            # The outgoing connection closed first. A heartbeat that was read afterwards has revived a dead leader.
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

    # --- Receiver of the listener -----------------------------------------------------------------------------------

    def received(self, node: NodeId, envelopes: Sequence[Envelope]) -> None:
        self._heard.add(node)
        if self._receiver is not None:
            self._receiver.received(node, envelopes)

    def connection(self, node: NodeId, *, closed: bool) -> None:
        self._heard.discard(node)
        if self._receiver is not None:
            self._receiver.connection(node, closed=closed)
