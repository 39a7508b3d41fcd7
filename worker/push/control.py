"""Stores the data that accompanies a step's gradient, and decides when the leaders may apply the step.

A leader adds up the ranks' gradients for each block. It can then hold this sum, which means that it keeps the sum
without applying it. The ranks later release the step: they send a message that lets the leader apply its held sums.
Holding allows a rank to withdraw a gradient that it sent early. It also allows clipping by the global norm.

The streams to all Raft groups share one `StepControl`. For clipping, it collects the norm of each block's sum and
combines these norms. For example, if two blocks have norms 3 and 4, the step is released with norm 5.

Every rank computes the same norm, for two reasons (S16 one-norm). First, a rank combines only sums from a single view,
which is one assignment of ranks to workers. Second, if the step has already been applied to any block, the rank adopts
the norm that was used for that block.

Each stream may report its replies from another thread, and may repeat a report.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field

from paramserver.model.layout import Layout
from paramserver.model.plan import StepPlan, encode_plan
from paramserver.numerics.codecs import Codec
from paramserver.numerics.norms import NO_NORM, SKIPPED
from paramserver.numerics.types import Flat
from paramserver.wire.runs import Reply
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.pull.destination import Delivery
from paramserver.worker.tables.gradient import Payloads

ANY_VIEW = 0
NO_CHECKSUM = -1
"""A value that matches no checksum, and therefore forces a pull of the block."""


@dataclass(slots=True)
class Selection:
    """Selects, block by block, what one step sends and receives.

    By default, the step sends the gradient and receives the weights of every block, in the codecs of the model handle.
    """

    codecs: dict[int, Codec] = field(default_factory=dict)
    """The gradient codec of each block that does not use the handle's codec."""
    kept: dict[int, int] = field(default_factory=dict)
    """For some blocks, this rank keeps its own float32 copy instead of requesting the weights. This dictionary maps
    each such block to the CRC32C of the copy. If the acknowledgement reports a different checksum, the copy is out of
    date and the block is pulled.
    """
    reported: dict[int, int] = field(default_factory=dict)
    """The checksum that the servers reported for each block that they acknowledged without weights."""


class StepControl:
    """One step's plan, and whatever else accompanies its gradient. Most steps leave most attributes unchanged."""

    position: bytes | None = None
    """The encoded position that must be durable before any block is applied."""
    record: Future[None] | None = None
    """The call that stores the step's tracked state. It must finish before any block is sent."""
    delivery: Delivery | None = None
    """Copies the updated weights into the caller's `out`."""
    absent: Collection[int] = ()
    """The positions of the tensors for which this rank has no value."""
    buffers: Flat | None = None
    """The flat values of the model's buffers (its untrained tensors), except for those in `absent`."""
    rows: Sequence[Payloads] | None = None
    """The payloads of this rank's table rows, by shard. It is None until the step is submitted."""
    dense: Payloads = ()
    """The float32 payloads of all blocks, if the gradient is complete and its CRCs are known already."""
    changed: Callable[[], None] = staticmethod(lambda: None)
    """Called when `release` has a new value."""
    release: tuple[int, float] | None = None
    """The view and the norm to release the step with. It is None if no release is needed or possible yet."""
    norm = NO_NORM
    """The step's gradient norm once a block has been applied, or SKIPPED if the step was skipped."""
    identical = True
    """Whether all ranks sent the same gradient, as far as the applied blocks show."""
    _submitted = _applied = False
    _view = 0
    _announced: tuple[int, float] | None = None

    def __init__(
        self, layout: Layout, plan: StepPlan | None = None, *, hold: bool = False, encoded: bytes | None = None
    ) -> None:
        """With `hold`, the leaders apply nothing before `submit`, so the rank can still withdraw its gradient.

        `encoded` is the encoding of `plan`, if the caller has it.
        """
        self._layout = layout
        if encoded is None:
            encoded = b"" if plan is None else encode_plan(plan)
        self.plan = encoded
        self._clips = plan is not None and plan.max_grad_norm is not None
        self._hold = hold
        self.selection = Selection({}, {}, {})
        self.blocks = layout.blocks
        """The number of blocks that the step updates. Each shard's table rows count as one more block."""
        self._sums: dict[int, float] = {}
        """The norm of each block's sum in `_view`."""
        self._squares: dict[int, Sequence[float]] = {}
        """For each block, numbers that add up exactly to the squared norm of its sum."""
        self._lock = threading.RLock()

    @property
    def holds(self) -> bool:
        """Whether a run that is sent now must ask the leader to hold its sum."""
        return self._hold and not self._submitted

    def catch_up(self) -> None:
        """Make the step fill `out` only after the kernels that the caller has queued until now (S24 device-arrays)."""
        if self.delivery is not None:
            self.delivery.catch_up()

    def absent_in(self, block: int) -> int:
        """Return the bit mask of the block's tensors for which this rank has no value."""
        if not self.absent:
            return 0
        return sum(1 << index for index, at in enumerate(self._layout.tensors_in(block)) if at in self.absent)

    def submit(self, absent: Collection[int] = (), buffers: Flat | None = None, rows: Sequence[Payloads] = ()) -> None:
        """Mark the gradient as final. `absent` lists the positions of the tensors for which this rank has no value."""
        self.absent, self.buffers, self._submitted, self.rows = absent, buffers, True, rows
        self.decide()

    def leave_out(self, absent: Collection[int]) -> None:
        """Record which tensors have no value. Call this before any of their blocks is sent."""
        self.absent = absent

    def summed(self, block: int, view: int, norm: float, squares: Sequence[float] = ()) -> None:
        """Record that a leader holds the complete sum of a block. Call `decide` afterwards."""
        with self._lock:
            if view > self._view:
                self._sums, self._view = {}, view
            if view == self._view:
                self._squares[block] = squares or (norm * norm,)
                self._sums[block] = norm

    def applied(self, reply: Reply) -> None:
        """Record that the step has been applied to some blocks. Call `decide` afterwards."""
        for block in reply.blocks:
            if block.norm != NO_NORM:
                self.norm = block.norm
        if not reply.identical:
            is_buffer = len(reply.blocks) == 1 and self._layout.trained_blocks <= reply.block < self._layout.blocks
            if not is_buffer:
                self.identical = False
        self._applied = True

    def decide(self) -> None:
        """Release the step if that is needed and has become possible."""
        if not self._submitted or not (self._clips or self._hold):
            return
        with self._lock:
            if not self._clips:
                self.release = ANY_VIEW, NO_NORM
            elif self._applied:
                # The step has already been applied to some block, so the other blocks must use the same norm. Do not
                # compute the norm from the current sums: that block may have been released in an earlier view, whose
                # sums were different.
                self.release = ANY_VIEW, self.norm
            elif self._sums and len(self._sums) == self.blocks:
                self.release = self._view, self._whole_norm()
            if self.release != self._announced:
                self.changed()
                self._announced = self.release

    def _whole_norm(self) -> float:
        if SKIPPED in self._sums.values():
            return SKIPPED
        return math.sqrt(math.fsum(square for squares in self._squares.values() for square in squares))
