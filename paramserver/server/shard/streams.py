"""A worker's streams to a group's leader, as the leader sees them; `rpc/data.py` reads and writes their bytes.

Invariants: a stream holds at most one frame that was offered and not admitted, which is both the back-pressure and the
bound on the memory of parked streams (S5 one-block-order); every offered frame is admitted exactly once, even if its
stream ends; a stream ends at most once, and gets no reply after that. Must not know: gRPC, event loops.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from enum import Enum
from typing import Protocol, TypeAlias

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.model.spec import BLOCK_BYTES_MIN
from paramserver.wire.frames import BlockFrame, Hello, PushFrame, PushKind
from paramserver.wire.table_frames import CONTRIBUTION_BYTES_MAX

Admitted: TypeAlias = Callable[[], None]


class Sink(Protocol):
    """The way back to the worker. Called on the host's thread; must not block. One `BlockFrame` object may be given to
    several sinks, so it can be encoded once."""

    def reply(self, frame: BlockFrame) -> None: ...

    def end(self, refusal: Refusal) -> None:
        """The leader ends the stream."""


class StreamState(Enum):
    PARKED = 1
    """Not judged yet: the leader is not ready, or the view is newer than the group's."""
    OPEN = 2
    ENDED = 3


class StreamOwner(Protocol):
    """The leader, as far as a stream calls it."""

    def offered(self, stream: Stream) -> None: ...

    def closed(self, stream: Stream) -> None: ...


class Stream:
    """What push streams and streams of initial values share."""

    def __init__(self, leader: StreamOwner, hello: Hello, sink: Sink) -> None:
        self._leader = leader
        self.hello = hello
        self.sink = sink
        self.state = StreamState.PARKED
        self.held: tuple[PushFrame, Admitted] | None = None

    @property
    def rank(self) -> int:
        return self.hello.rank

    def offer(self, frame: PushFrame, admitted: Admitted) -> None:
        """The next frame. `admitted` is called once the frame was taken, answered or dropped; only then may the next
        one be offered."""
        if self.held is not None:
            raise ValueError("offer: the frame before was not admitted yet")
        self.held = (frame, admitted)
        self._leader.offered(self)

    def close(self) -> None:
        """The worker closed the stream, or its connection broke. Its contributions stay in their sums as long as the
        stream of another rank is open."""
        self._leader.closed(self)


class ArrivedFrames:
    """Frames that were received on a stream's connection. They are offered to its leader one at a time, each once the
    one before was admitted, so that a rank that is ahead is held back (S5 one-block-order).

    `may`: whether the next one may be offered now; whoever changes that calls `go_on`. `offered`: told before each.
    `admitted`: told after each."""

    def __init__(
        self,
        stream: Stream,
        *,
        may: Callable[[], bool],
        offered: Callable[[PushFrame], None] = lambda _: None,
        admitted: Callable[[], None] = lambda: None,
    ) -> None:
        self._stream = stream
        self._may = may
        self._offered = offered
        self._admitted = admitted
        self._frames: deque[PushFrame] = deque()
        self._offering = False

    def add(self, frame: PushFrame) -> None:
        self._frames.append(frame)
        self.go_on()

    def go_on(self) -> None:
        while self._frames and not self._offering and self._may():
            frame = self._frames.popleft()
            self._offering = True
            self._offered(frame)
            self._stream.offer(frame, self._taken)

    def _taken(self) -> None:
        self._offering = False
        self._admitted()
        self.go_on()


class RankStream(Stream):
    """`position`: (step, index of the block in the shard) of the last frame that was taken or answered."""

    position: tuple[int, int] | None = None
    doubted: PushFrame | None = None
    """The held frame, while the leader confirms that it still leads before it refuses it."""
    rewinding = False
    """The rank was sent RESEND. Its frames are dropped up to and including its REWIND."""
    _begun: Sequence[PushFrame] = ()
    _begun_bytes = 0

    def expect_rewind(self) -> None:
        """The frames after the rank's REWIND are judged like those of a new stream."""
        self.rewinding, self.position, self.doubted = True, None, None
        self._begun, self._begun_bytes = (), 0

    def joined(self, frame: PushFrame) -> PushFrame | None:
        """The frame with the earlier ones that it completes. None if it is continued: the stream then keeps it. Raises
        `Refusal` if the frames do not belong together, or exceed the limit of a step."""
        begun = self._begun
        if not (frame.more or begun) or frame.kind is PushKind.RELEASE:
            return frame
        if frame.kind is not PushKind.GRADIENT or (
            begun and (frame.block, frame.step) != (begun[0].block, begun[0].step)
        ):
            raise invalid("more", "the rest of the same gradient", f"block {frame.block} of step {frame.step}")
        self._begun_bytes += max(len(frame.payload), BLOCK_BYTES_MIN)
        if self._begun_bytes > CONTRIBUTION_BYTES_MAX:
            raise invalid("rows", f"at most {CONTRIBUTION_BYTES_MAX} bytes per step", "more", reason=Reason.TOO_LARGE)
        if frame.more:
            self._begun = (*begun, frame)
            return None
        self._begun, self._begun_bytes = (), 0
        return replace(frame, earlier=tuple(begun))


class InitialStream(Stream):
    """`in_flight`: blocks encoded or proposed and not yet stored."""

    in_flight: int = 0
