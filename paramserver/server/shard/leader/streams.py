"""Represents a worker's streams inside a group's leader. `rpc/data.py` does their network I/O.

The connection "offers" a frame to the leader. The leader "admits" the frame once it has accepted, answered or dropped
it. Only then may the connection offer the next frame.

Invariants:

- A stream holds at most one frame that is offered but not admitted. This provides backpressure and limits the memory of
  waiting streams (S5 one-block-order).
- Every offered frame is admitted exactly once, even if its stream ends.
- A stream ends at most once, and gets no response after that.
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
SendHeader: TypeAlias = Callable[[bytes], bool]
"""Sends an encoded response without a payload at once. It returns False if the response must use the `Sink`."""


class Sink(Protocol):
    """Sends responses to the worker. The methods run on the event loop and must not block.

    Several sinks may receive the same `BlockFrame` object, so that it needs to be encoded only once.
    """

    def reply(self, frame: BlockFrame) -> None: ...

    def end(self, refusal: Refusal) -> None:
        """End the stream with an error."""


class StreamState(Enum):
    PARKED = 1
    """The stream waits to be opened, because the leader is not ready or has not yet applied the view (the assignment of
    ranks to workers) that the worker expects.
    """
    OPEN = 2
    ENDED = 3


class StreamOwner(Protocol):
    """The methods of the leader that a stream calls."""

    def offered(self, stream: Stream) -> None: ...

    def offered_at_once(self, stream: RankStream, frame: PushFrame, send: SendHeader) -> bool: ...

    def closed(self, stream: Stream) -> None: ...


class Stream:
    """The base class of push streams and streams of initial values."""

    def __init__(self, leader: StreamOwner, hello: Hello, sink: Sink) -> None:
        self._leader = leader
        self.hello = hello
        self.sink = sink
        self.state = StreamState.PARKED
        self.pending: tuple[PushFrame, Admitted] | None = None

    @property
    def rank(self) -> int:
        return self.hello.rank

    def offer(self, frame: PushFrame, admitted: Admitted) -> None:
        """Offer the next frame to the leader. Do not offer another frame until `admitted` has been called."""
        if self.pending is not None:
            raise ValueError("offer: the previous frame was not admitted yet")
        self.pending = (frame, admitted)
        self._leader.offered(self)

    def close(self) -> None:
        """Report that the worker closed the stream or that its connection broke.

        The gradients that the worker has sent stay in their sums as long as another rank has an open stream.
        """
        self._leader.closed(self)


class ArrivedFrames:
    """Queues the frames from a connection, and offers them to the leader one at a time.

    If a rank sends blocks before the leader can accept them, its frames wait in this queue (S5 one-block-order).

    Args:
        may: Returns whether the next frame may be offered. Call `deliver_queued` when it becomes true.
        offered: Called before each frame is offered.
        admitted: Called after each frame is admitted.
    """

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
        self.deliver_queued()

    def deliver_queued(self) -> None:
        while self._frames and not self._offering and self._may():
            frame = self._frames.popleft()
            self._offering = True
            self._offered(frame)
            self._stream.offer(frame, self._taken)

    def _taken(self) -> None:
        self._offering = False
        self._admitted()
        self.deliver_queued()


class RankStream(Stream):
    """A rank's push stream. `position` is the (step, block index) of the last frame that was accepted or answered."""

    position: tuple[int, int] | None = None
    doubted: PushFrame | None = None
    """The frame that the leader will reject once it has confirmed that it still leads."""
    rewinding = False
    """True after the leader has asked the rank to send its frames again (RESEND). The rank marks the new start with a
    REWIND frame. All frames up to and including that REWIND are dropped.
    """
    bundle: tuple[PushFrame, ...] = ()
    """The frames that wait for the last frame of their bundle."""
    _begun: Sequence[PushFrame] = ()
    _begun_bytes = 0

    def offer_at_once(self, frame: PushFrame, send: SendHeader) -> bool:
        """Return True if the leader has admitted the frame as a plain push. Otherwise, `offer` the frame."""
        is_idle = self.pending is None and not self.rewinding and not self._begun
        return is_idle and self.state is StreamState.OPEN and self._leader.offered_at_once(self, frame, send)

    def expect_rewind(self) -> None:
        """Drop frames until the rank's REWIND arrives, and then treat the stream as new."""
        self.rewinding, self.position, self.doubted, self.bundle = True, None, None, ()
        self._begun, self._begun_bytes = (), 0

    def joined(self, frame: PushFrame) -> PushFrame | None:
        """Reassemble a gradient that spans several frames.

        Return the last frame with the earlier frames attached, or None if more frames follow. Raises `Refusal` if the
        frames do not belong together or exceed the size limit per step.
        """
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
    """A stream of initial values. `in_flight` counts the blocks that are accepted but not yet stored."""

    in_flight: int = 0
