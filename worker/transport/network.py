"""What the client needs of a network, as protocols, so that tests and the simulator can run it without sockets.

Invariant: every failure, on the way to a server or at the server, is a `Refusal` (paramserver.common.errors), with the
server's own detail if there is one; no type of gRPC appears here. Must not know: who leads, what is retried.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from enum import StrEnum
from typing import Any, Protocol

from paramserver.net.identity import Metadata
from paramserver.wire.frames import BlockFrame, PushFrame


class Method(StrEnum):
    """Unary calls, as `Service/Method`."""

    DESCRIBE_CLUSTER = "Catalogue/DescribeCluster"
    OPEN_SESSION = "Catalogue/OpenSession"
    CREATE_MODEL = "Catalogue/CreateModel"
    DESCRIBE_MODEL = "Catalogue/DescribeModel"
    CLAIM_INITIALIZATION = "Catalogue/ClaimInitialization"
    OPEN_MODEL = "Catalogue/OpenModel"
    CLAIM_RANK = "Catalogue/ClaimRank"
    RENEW_LEASE = "Catalogue/RenewLease"
    READY = "Catalogue/Ready"
    LIST_ROUNDS = "Catalogue/ListRounds"
    RELEASE_RANK = "Catalogue/ReleaseRank"
    SET_LEARNING_RATE = "Catalogue/SetLearningRate"
    PIN_MODEL = "Catalogue/PinModel"
    RELEASE_PIN = "Catalogue/ReleasePin"
    LIST_MODELS = "Catalogue/ListModels"
    DELETE_MODEL = "Catalogue/DeleteModel"
    LOAD_MODEL = "Catalogue/LoadModel"
    PUBLISH = "Catalogue/Publish"
    ROLL_BACK = "Catalogue/RollBack"
    BACKUP = "Admin/Backup"
    STATUS = "Admin/Status"
    ACQUIRE_LOCK = "Locks/Acquire"
    RENEW_LOCK = "Locks/Renew"
    RELEASE_LOCK = "Locks/Release"
    ARRIVE = "Locks/Arrive"
    LIST_LOCKS = "Locks/List"
    GATHER = "Data/Gather"
    PUT_STATE = "Data/PutState"
    GET_STATE = "Data/GetState"
    LOAD_ROWS = "Data/LoadRows"


READS = {"PullRequest": "Data/Pull", "LookupRequest": "Data/Lookup"}
"""The calls that `Network.pull` makes, by the name of the request's message."""


class PushMethod(StrEnum):
    PUSH_PULL = "Data/PushPull"
    INITIALIZE = "Data/Initialize"


class StreamEnded(Exception):
    """The stream takes no more frames. `receive` raises the reason."""


class PushStream(Protocol):
    """One PushPull or Initialize stream."""

    async def send(self, frame: PushFrame) -> None:
        """Send a frame. Returns when flow control has accepted it. Raises StreamEnded."""

    async def receive(self) -> BlockFrame | None:
        """The next answer; None when the server ended the stream without an error. Raises Refusal."""

    def cancel(self) -> None:
        """End the stream at once. Answers that have not been received are lost."""


class Network(Protocol):
    """Channels to servers, by address. Every method must be called on the event loop that it was made on."""

    metadata: Callable[[], Metadata]
    """Sent with each call: the cluster that it is for, once that is known."""

    async def call(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
        """A unary call: protobuf message in, protobuf message out. Raises Refusal."""

    def push(self, address: str, method: PushMethod) -> PushStream:
        """Open a stream. Raises Refusal if it is known already that the server cannot serve it."""

    def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[BlockFrame, None]:
        """The frames that one call of READS returns. Raises Refusal."""

    def announcements(self, address: str, request: Any) -> AsyncGenerator[Any, None]:
        """`Announcement` messages, until the stream breaks (Refusal) or ends."""

    def reachable(self, address: str) -> bool:
        """Whether there is a connection now."""

    async def close(self) -> None: ...
