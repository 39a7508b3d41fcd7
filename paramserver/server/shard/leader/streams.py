"""Represents a worker's streams inside a group's leader. `rpc/data.py` does their network I/O.

The connection "offers" a run to the leader. The leader "admits" the run once it has accepted, answered or dropped it.
Only then may the connection offer the next run.

Invariants:

- A stream holds at most one run that is offered but not admitted. This provides backpressure and limits the memory of
  waiting streams (S5 one-block-order).
- Every offered run is admitted exactly once, even if its stream ends.
- A stream ends at most once, and gets no response after that.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Protocol, TypeAlias

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.model.spec import BLOCK_BYTES_MIN
from paramserver.wire.frames import Hello, PushKind
from paramserver.wire.runs import Contribution, Reply, Run
from paramserver.wire.table_frames import CONTRIBUTION_BYTES_MAX

Admitted: TypeAlias = Callable[[], None]


class Sink(Protocol):
    """Sends responses to the worker. The methods run on the event loop and must not block.

    Several sinks may receive the same `Reply` object, so that it needs to be encoded only once.
    """

    def reply(self, reply: Reply) -> None: ...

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

    def closed(self, stream: Stream) -> None: ...


class Stream:
    """The base class of push streams and streams of initial values."""

    def __init__(self, leader: StreamOwner, hello: Hello, sink: Sink) -> None:
        self._leader = leader
        self.hello = hello
        self.rank = hello.rank
        self.sink = sink
        self.state = StreamState.PARKED
        self.pending: tuple[Run, Admitted] | None = None

    def offer(self, run: Run, admitted: Admitted) -> None:
        """Offer the next run to the leader. Do not offer another run until `admitted` has been called."""
        if self.pending is not None:
            raise ValueError("offer: the previous run was not admitted yet")
        self.pending = (run, admitted)
        self._leader.offered(self)

    def close(self) -> None:
        """Report that the worker closed the stream or that its connection broke.

        The gradients that the worker has sent stay in their sums as long as another rank has an open stream.
        """
        self._leader.closed(self)


@dataclass(slots=True)
class StreamTimes:
    """The totals of a stream's steps since its last TIMES reply (`step_clock.py`)."""

    steps: int = -1
    """It begins below zero, because the first step of a stream is omitted."""
    waiting_s: float = 0.0
    committing_s: float = 0.0
    arrived_s: float = 0.0
    """When the last frame was admitted."""
    delayed_s: float | None = None
    """When the pending run first had to wait."""
    wanted_step: int | None = None
    """The step that has asked for TIMES."""


class RankStream(Stream):
    """A rank's push stream. `position` is the (step, block index) of the last block that was accepted or answered."""

    position: tuple[int, int] | None = None
    doubted: Run | None = None
    """The run that the leader will reject once it has confirmed that it still leads."""
    rewinding = False
    """True after the leader has asked the rank to send its runs again (RESEND). The rank marks the new start with a
    REWIND frame. All frames up to and including that REWIND are dropped.
    """
    pieces: tuple[Contribution, ...] = ()
    """The pieces of table rows that wait for their last piece."""
    bundle: Run | None = None
    """The frames that wait for the last frame of their bundle. Only a worker of the previous release sends those."""
    sends_bundles = False
    _pieces_step = 0
    _pieces_bytes = 0

    def __init__(self, leader: StreamOwner, hello: Hello, sink: Sink) -> None:
        super().__init__(leader, hello, sink)
        self.times = StreamTimes()

    def expect_rewind(self) -> None:
        """Drop frames until the rank's REWIND arrives, and then treat the stream as new."""
        self.rewinding, self.position, self.doubted, self.pieces, self.bundle = True, None, None, (), None

    def check_piece(self, run: Run, *, is_rows: bool) -> None:
        """Raise `Refusal` unless the run continues `pieces`, within the size limit per step."""
        if not is_rows or run.blocks[0].kind is not PushKind.GRADIENT or run.step != self._pieces_step:
            raise invalid("more", "the rest of the same gradient", f"block {run.block} of step {run.step}")
        if self._pieces_bytes + _counted_bytes(run) > CONTRIBUTION_BYTES_MAX:
            raise invalid("rows", f"at most {CONTRIBUTION_BYTES_MAX} bytes per step", "more", reason=Reason.TOO_LARGE)

    def add_piece(self, run: Run) -> None:
        self._pieces_bytes = _counted_bytes(run) + (self._pieces_bytes if self.pieces else 0)
        self.pieces, self._pieces_step = (*self.pieces, run.blocks[0]), run.step


def _counted_bytes(piece: Run) -> int:
    return max(len(piece.blocks[0].payload), BLOCK_BYTES_MIN)


@dataclass(slots=True, eq=False)
class Request:
    """What the leader remembers of a run until it has responded to all its blocks."""

    stream: RankStream
    step: int
    wanted: tuple[int, ...]
    """The indexes of the blocks whose weights the rank wants."""


class InitialStream(Stream):
    """A stream of initial values. `in_flight` counts the blocks that are accepted but not yet stored."""

    in_flight: int = 0
