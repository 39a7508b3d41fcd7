"""Maintain the outgoing connections from this node to one peer.

The control connection carries small urgent messages, and the bulk connection carries payloads. Each has its own queue,
and neither waits for the other (bug: control_over_bulk). Nothing is queued while the control connection is down. The
nodes repeat their handshake (introduction) before each new control connection.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Mapping

import grpc
import grpc.aio

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.transport.errors import BadFrame
from paramserver.consensus.transport.grpc.arguments import OpenChannel, client_arguments
from paramserver.consensus.transport.grpc.introduction import Introductions
from paramserver.consensus.transport.grpc.service import SERVICE
from paramserver.consensus.transport.interface import Channel
from paramserver.consensus.transport.options import TransportOptions
from paramserver.consensus.transport.queues import SendQueue
from paramserver.consensus.transport.security import Security
from paramserver.consensus.transport.sockets.sender import FrameSender
from paramserver.consensus.transport.sockets.wire import Origin
from paramserver.consensus.v1 import consensus_pb2 as pb

_log = logging.getLogger(__name__)


class PeerLink:
    """The link to one peer.

    `changed(up)` is called when the control connection opens or breaks. `dial` maps a peer's address to a substitute
    address, such as a proxy, which this node dials instead.
    """

    def __init__(
        self,
        *,
        node: NodeId,
        address: str,
        dial: Mapping[str, str],
        open_channel: OpenChannel,
        origin: Origin,
        introductions: Introductions,
        options: TransportOptions,
        dropped: Counter[str],
        security: Security,
        changed: Callable[[bool], None],
    ) -> None:
        self.node = node
        self.address = address
        """The peer's address in the member list."""
        self._dial = dial
        self._open_channel = open_channel
        self.up = False
        self._introductions = introductions
        self._options = options
        self._dropped = dropped
        self._security = security
        self._changed = changed
        queues = {
            Channel.CONTROL: SendQueue(
                envelopes_max=options.control_queue_envelopes, bytes_max=options.control_queue_bytes
            ),
            Channel.BULK: SendQueue(envelopes_max=options.bulk_queue_envelopes, bytes_max=options.bulk_queue_bytes),
        }
        self._channel: grpc.aio.Channel | None = None
        self.senders = {
            channel: FrameSender(
                channel,
                node=node,
                origin=origin,
                queue=queue,
                options=options,
                dropped=dropped,
                security=security,
                where=self._frames_address,
                uuid=lambda: introductions.known(node) or bytes(16),
            )
            for channel, queue in queues.items()
        }
        """The sending end of each channel, which has its own queue and connection."""
        self._as_told = False
        self._logged_refusal = ""
        self._task: asyncio.Task[None] | None = None
        self._sign_of_life = asyncio.Event()

    @property
    def at(self) -> str:
        """The address to dial.

        This is either `address` or the address that the peer reported in a handshake. If the two differ, the link
        alternates between them, switching after each failed attempt to connect.
        """
        told = self._introductions.addresses.get(self.node, "")
        return told if told and self._as_told else self.address

    def keeps_connection(self, address: str) -> bool:
        """Adopt a new `address` if the link is already there, or at the address that the peer itself reports."""
        at = self.at
        if is_kept := at in (address, self._introductions.addresses.get(self.node)):
            self.address, self._as_told = address, at != address
        return is_kept

    async def ask_life(self) -> bytes | None:
        """Return the `life` of the process at the link's address, b"" if there is none, or None if it is silent."""
        async with self._open_channel(self._dial.get(self.at, self.at), client_arguments(self._options)) as channel:
            try:
                return (await self._introduce(channel, self._options.introduce_ms / 2000)).life
            except grpc.aio.AioRpcError as error:
                return None if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED else b""

    # --- connecting -------------------------------------------------------------------------------------------------

    def peer_connected(self) -> None:
        """Retry immediately, because the peer has just connected to this node and is therefore running."""
        if not self.up:
            self._sign_of_life.set()

    def start(self) -> None:
        self._make_channel()
        self._task = asyncio.create_task(self._run(), name=f"peer-{self.node}")

    def _make_channel(self) -> None:
        where = self._dial.get(self.at, self.at)
        self._channel = self._open_channel(where, client_arguments(self._options))

    def _frames_address(self) -> str:
        """Return the address for frames (batches of messages): the peer's host, with the port from its handshake."""
        address = f"{self.at.rpartition(':')[0]}:{self._introductions.peer_ports[self.node]}"
        return self._dial.get(address, address)

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
            self._task = None
        await self._close_channel()

    async def _close_channel(self) -> None:
        channel, self._channel = self._channel, None
        if channel is not None:
            await channel.close()

    async def _run(self) -> None:
        pause_ms = self._options.reconnect_ms_min
        while True:
            try:
                await self._connected()
            except grpc.RpcError:
                # The peer is unreachable, or authentication failed.
                self._introductions.handle_silence(self.node)
                await self._security.report(self._dial.get(self.at, self.at))
            except asyncio.InvalidStateError, grpc.aio.UsageError, OSError, BadFrame:
                pass  # The peer disconnected or rejected this node. The link's state and the log already show this.
            except Exception as error:
                # The peer sent invalid bytes, or its UUID could not be stored. Keep retrying, because the link would
                # never recover if this task ended.
                self._dropped["link_failed"] += 1
                _log.error("the link to node %d: %s: %s", self.node, type(error).__name__, error)
            finally:
                was_up = self.up
                self._down()
            if was_up:
                pause_ms = self._options.reconnect_ms_min
            elif self._introductions.addresses.get(self.node, self.address) != self.address:
                self._as_told = not self._as_told
                await self._close_channel()
                self._make_channel()
            await self._pause(pause_ms)
            pause_ms = min(2 * pause_ms, self._options.reconnect_ms_max)

    async def _pause(self, pause_ms: int) -> None:
        """Wait until the next attempt is due, or the peer connects to this node."""
        try:
            async with asyncio.timeout(pause_ms / 1000):
                await self._sign_of_life.wait()
        except TimeoutError:
            return
        self._sign_of_life.clear()
        # Replace the gRPC channel, because a channel that has failed backs off before it reconnects.
        await self._close_channel()
        self._make_channel()

    def _down(self) -> None:
        for sender in self.senders.values():
            self._dropped["connection_lost"] += sender.queue.clear()
        if self.up:
            self.up = False
            self._changed(False)

    async def _connected(self) -> None:
        """Open the control connection, and serve it until it breaks."""
        if not await self._introduced():
            return
        control, bulk = self.senders[Channel.CONTROL], self.senders[Channel.BULK]
        connection = await control.dial()
        self.up = True
        self._sign_of_life.clear()
        self._changed(True)
        # The bulk connection reconnects in its own task. Only the control connection decides whether the link is up.
        beside = asyncio.create_task(bulk.run(), name=f"peer-{self.node}-bulk")
        try:
            await control.serve(connection)
        finally:
            beside.cancel()
            await asyncio.gather(beside, return_exceptions=True)

    async def _introduce(self, channel: grpc.aio.Channel, timeout_s: float) -> pb.IntroduceResponse:
        introduce: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(f"/{SERVICE}/Introduce")
        request = self._introductions.request(self.node).SerializeToString()
        response: pb.IntroduceResponse = pb.IntroduceResponse.FromString(await introduce(request, timeout=timeout_s))
        return response

    async def _introduced(self) -> bool:
        assert self._channel is not None
        response = await self._introduce(self._channel, self._options.introduce_ms / 1000)
        refusal = await self._introductions.handle_response(self.node, response)
        if refusal and refusal != self._logged_refusal:
            _log.error("%s", refusal)
        self._logged_refusal = refusal
        return not refusal
