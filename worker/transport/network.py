"""The network interface of the client. Tests and the simulator implement it without sockets.

Every failure, whether in the network or at the server, raises `paramserver.common.errors.Refusal` with any details that
the server sent. The interface exposes no gRPC types. The callers choose the server and decide whether to retry.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from enum import StrEnum
from typing import Any, Protocol, runtime_checkable

from paramserver.net.identity import Metadata
from paramserver.wire.frames import BlockFrame
from paramserver.wire.methods import Method as Method
from paramserver.wire.runs import Reply, Run
from paramserver.worker.transport.lane_ports import LanePort

READS = {method.request.DESCRIPTOR.name: method for method in (Method.PULL, Method.LOOKUP)}
"""Maps the type name of a request to the streaming call that `Network.pull` makes for it."""


class PushMethod(StrEnum):
    PUSH_PULL = Method.PUSH_PULL.value
    INITIALIZE = Method.INITIALIZE.value


class StreamEnded(Exception):
    """The stream accepts no more messages. Call `read`, which raises the reason."""


class PushCall(Protocol):
    """The gRPC call of one PushPull or Initialize stream."""

    lane_port: LanePort | None
    """None if the stream must not use a data connection (lane)."""

    @property
    def run_bytes(self) -> int:
        """The size of a run on this call, unless a single block is larger."""

    async def write(self, data: bytes) -> None:
        """Send a message, and return when flow control has accepted it. Raise StreamEnded if the call has ended."""

    async def read(self) -> bytes | None:
        """Return the next message, or None if the call ended successfully. Raise Refusal if it failed."""

    def cancel(self) -> None:
        """End the call immediately. Messages that have not been read are lost."""


class Frames(Protocol):
    @property
    def runs(self) -> Sequence[Run]: ...

    @property
    def is_last(self) -> bool:
        """Whether nothing follows these runs until the stream is woken."""


class Conversation(Protocol):
    """The content of a push stream. Any thread may call the methods, one at a time, and may repeat a call."""

    def frames_after(self, last: Any, bytes_max: int) -> Frames | None:
        """Return what to send after the earlier result `last`, which is None at first. None means nothing for now."""

    def make_room(self, reply: Reply, sizes: Sequence[int]) -> list[memoryview]:
        """Give a reply's blocks payloads of these sizes, and return those that must be filled."""

    def received(self, reply: Reply) -> None: ...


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

    def push(self, address: str, method: PushMethod) -> PushCall:
        """Open a push stream. Raise Refusal if the server is already known to be unable to serve it."""

    def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[BlockFrame]:
        """Make the call in READS that matches the request, and yield its frames. Raise Refusal if it fails."""

    def announcements(self, address: str, request: Any) -> AsyncGenerator[Any]:
        """Yield the server's `Announcement` messages until the stream ends. Raise Refusal if it breaks."""

    def reachable(self, address: str) -> bool:
        """Return whether the client is currently connected to the server."""

    async def close(self) -> None: ...
