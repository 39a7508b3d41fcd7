"""What a rank sends with a step besides its gradient, and its decision to release the sums that leaders hold.

One `StepControl` is shared by the streams to all groups. If the step is clipped, it collects the norm of every block's
sum and combines them. Every rank computes the same norm, because it combines sums of one view only, and it adopts the
norm of any block that was already applied (S16 one-norm).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field

from paramserver.model.layout import Layout
from paramserver.model.plan import StepPlan, encode_plan
from paramserver.numerics.codecs import Codec
from paramserver.numerics.norms import NO_NORM, SKIPPED
from paramserver.numerics.types import Flat
from paramserver.wire.frames import BlockFrame
from paramserver.worker.tables.gradient import Payloads

ANY_VIEW = 0
NO_CHECKSUM = -1
"""Matches no block, so the block is pulled."""


@dataclass(slots=True)
class Selection:
    """What one step transfers, by block. By default it sends and receives every block in the handle's codecs."""

    codecs: dict[int, Codec] = field(default_factory=dict)
    """Codecs for the gradient that replace the handle's."""
    kept: dict[int, int] = field(default_factory=dict)
    """Blocks whose weights are not requested, with the CRC32C of the float32 values that the rank has. If the
    acknowledgement reports another one, the block is pulled."""
    reported: dict[int, int] = field(default_factory=dict)
    """The checksums that acknowledgements without weights have reported. Older servers report 0."""


class StepControl:
    def __init__(self, layout: Layout, plan: StepPlan | None = None, *, hold: bool = False) -> None:
        """`hold`: leaders must apply nothing before `submit`, so that the rank can still withdraw its gradient."""
        self._layout = layout
        self.plan = b"" if plan is None else encode_plan(plan)
        self._clips = plan is not None and plan.max_grad_norm is not None
        self._hold = hold
        self.selection = Selection()
        self._submitted = self._applied = False
        self._absent: Collection[int] = ()
        self.buffers: Flat | None = None
        """The elements that follow the trained ones, valid for the buffers that are not absent."""
        self.rows: Sequence[Payloads] | None = None
        """The frames for each part of the tables, if the rank has rows. None until the step is submitted."""
        self.blocks = layout.blocks
        """The number of blocks that take the step, including the parts of the tables."""
        self.changed: Callable[[], None] = lambda: None
        """Called when `release` has a new value."""
        self.release: tuple[int, float] | None = None
        """The view and the norm with which the step is released; None while it is not, or need not be."""
        self.norm = NO_NORM
        """The norm of the step, once a block was applied; SKIPPED if the step was skipped."""
        self.identical = True
        """Whether all ranks sent the same gradient, as far as the applied blocks show."""
        self._sums: dict[int, float] = {}
        """By block: the norm of its sum in `_view`."""
        self._squares: dict[int, Sequence[float]] = {}
        """By block: numbers whose exact sum is the square of that norm."""
        self._view = 0

    @property
    def holds(self) -> bool:
        """Whether a frame that is sent now must ask the leader to hold its sum."""
        return self._hold and not self._submitted

    def absent_in(self, block: int) -> int:
        """The bit mask of the block's tensors for which this rank has no value."""
        if not self._absent:
            return 0
        return sum(1 << index for index, at in enumerate(self._layout.tensors_in(block)) if at in self._absent)

    def submit(self, absent: Collection[int] = (), buffers: Flat | None = None, rows: Sequence[Payloads] = ()) -> None:
        """The gradient is final. `absent`: the positions of the tensors for which this rank has no value."""
        self.leave_out(absent)
        self._submitted, self.buffers, self.rows = True, buffers, rows
        self._decide()

    def leave_out(self, absent: Collection[int]) -> None:
        """Name tensors without a value before the first of their blocks is sent."""
        self._absent = absent if self._layout.spec.param_groups else ()

    def summed(self, frame: BlockFrame) -> None:
        """A leader holds the complete sum of a block."""
        if frame.view > self._view:
            self._view, self._sums = frame.view, {}
        if frame.view == self._view:
            self._sums[frame.block] = frame.norm
            self._squares[frame.block] = frame.scalars or (frame.norm * frame.norm,)
            self._decide()

    def applied(self, frame: BlockFrame) -> None:
        """A block has had the step."""
        if frame.norm != NO_NORM:
            self.norm = frame.norm
        self.identical &= frame.identical or self._layout.trained_blocks <= frame.block < self._layout.blocks
        self._applied = True
        self._decide()

    def _decide(self) -> None:
        if not self._submitted:
            return
        if not self._clips:
            if self._hold:
                self._release(ANY_VIEW, NO_NORM)
        elif self._applied:
            # The block may have been released in an earlier view, whose sums were different.
            self._release(ANY_VIEW, self.norm)
        elif self._sums and len(self._sums) == self.blocks:
            norm = math.sqrt(math.fsum(square for squares in self._squares.values() for square in squares))
            self._release(self._view, SKIPPED if SKIPPED in self._sums.values() else norm)

    def _release(self, view: int, norm: float) -> None:
        if self.release != (view, norm):
            self.release = view, norm
            self.changed()
