"""The network interface of the client. Tests and the simulator implement it without sockets.

Every failure, whether in the network or at the server, raises `paramserver.common.errors.Refusal` with any details that
the server sent. The interface exposes no gRPC types. The callers choose the server and decide whether to retry.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from enum import StrEnum
from typing import Any, Protocol, runtime_checkable

from paramserver.net.identity import Metadata
from paramserver.wire.frames import BlockFrame, PushFrame
from paramserver.wire.methods import Method as Method

READS = {method.request.DESCRIPTOR.name: method for method in (Method.PULL, Method.LOOKUP)}
"""Maps the type name of a request to the streaming call that `Network.pull` makes for it."""


class PushMethod(StrEnum):
    PUSH_PULL = Method.PUSH_PULL.value
    INITIALIZE = Method.INITIALIZE.value


class StreamEnded(Exception):
    """The stream accepts no more frames. Call `receive`, which raises the reason."""


class PushStream(Protocol):
    """One PushPull or Initialize stream."""

    async def send(self, frame: PushFrame) -> None:
        """Send a frame, and return when flow control has accepted it. Raise StreamEnded if the stream has ended."""

    async def receive(self) -> BlockFrame | None:
        """Return the next response, or None if the stream ended successfully. Raise Refusal if it failed."""

    def cancel(self) -> None:
        """End the stream immediately. Responses that have not been received are lost."""


@runtime_checkable
class PreparesLookups(Protocol):
    """A network that can open prepared connections for lookups."""

    async def prepare_lookups(self, address: str, model: Any) -> Any:
        """Return a `PreparedConnection` for a `PreparedModel` message, or None if the server provides none."""


@runtime_checkable
class Names(Protocol):
    """A network whose addresses can be DNS names with several hosts."""

    def hosts(self, addresses: Sequence[str]) -> list[str]:
        """Replace each such name with its hosts. This may block."""


class Network(Protocol):
    """The connections to servers. Call its methods only on the event loop on which it was created."""

    metadata: Callable[[], Metadata]
    """Returns the metadata for each call, which names the intended cluster once the client knows it."""

    async def call(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
        """Make a unary call with a protobuf request, and return the response. Raise Refusal if it fails."""

    def push(self, address: str, method: PushMethod) -> PushStream:
        """Open a push stream. Raise Refusal if the server is already known to be unable to serve it."""

    def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[BlockFrame, None]:
        """Make the call in READS that matches the request, and yield its frames. Raise Refusal if it fails."""

    def announcements(self, address: str, request: Any) -> AsyncGenerator[Any, None]:
        """Yield the server's `Announcement` messages until the stream ends. Raise Refusal if it breaks."""

    def reachable(self, address: str) -> bool:
        """Return whether the client is currently connected to the server."""

    async def close(self) -> None: ...
