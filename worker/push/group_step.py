"""Encodes one Raft group's blocks of a step into frames, and tracks which blocks are acknowledged.

This module does no I/O. `stream.py` sends the frames and passes the responses back. The invariants are:

- A block is encoded once, and every retry sends the same bytes (S12 encode-once).
- Blocks are sent in ascending order, each as soon as it is ready (S5 one-block-order).
- A new stream resends all unacknowledged blocks, and no others.
- A response counts only if it is for this step and this group, and its checksum is correct.

For example, a group has blocks 0, 3 and 6, and its leader fails after acknowledging block 0. The stream to the new
leader then sends the original bytes of block 3, followed by those of block 6.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Iterable, Sequence
from functools import partial
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from paramserver.common.checksum import crc32c
from paramserver.common.listing import listed
from paramserver.errors import ProtocolError, StepPassed
from paramserver.model.grouped_update import absent_spans, ignores_zeros
from paramserver.model.layout import Layout
from paramserver.numerics.codecs import Codec, Encoded, Values
from paramserver.numerics.gradient_codecs import PushCodec, encode
from paramserver.wire.frames import BlockFrame, BlockStatus, PushFrame, PushKind
from paramserver.worker.pull.blocks import copy_block
from paramserver.worker.pull.destination import HeldBlocks
from paramserver.worker.push.control import NO_CHECKSUM, StepControl
from paramserver.worker.push.error_feedback import ErrorFeedback
from paramserver.worker.push.local_update import LocalStep

ScalarRows: TypeAlias = Sequence[tuple[float, ...]] | npt.NDArray[np.float64]
"""The optimizer's scalars of each block, without padding."""


class GroupStep:
    """The progress of one step in one Raft group."""

    fits_bundle = False
    """Whether the leader can log all blocks in one entry (Y7 one-entry-per-push)."""
    position = b""
    """The record of the step's position, if it is not stored yet and must be sent with the bundle."""
    store_position: Callable[[], Awaitable[None]]
    """Stores that record separately, for a leader that accepts no bundles."""

    def __init__(
        self,
        *,
        step: int,
        blocks: range,
        layout: Layout,
        kind: PushKind,
        gradient: Values | None,
        weights: Values | HeldBlocks | None,
        codec: PushCodec = Codec.FP32,
        weights_codec: Codec = Codec.FP32,
        feedback: ErrorFeedback | None = None,
        empty: Container[int] = (),
        ready: Container[int] | None = None,
        part: int = 0,
        scalars: ScalarRows | None = None,
        acknowledged: Callable[[int], None] = lambda _: None,
        control: StepControl | None = None,
        local: LocalStep | None = None,
        nearby: bool = False,
    ) -> None:
        """Prepare to send `blocks`.

        Args:
            gradient: The flat gradient of the complete model, as float32 or in `codec`. It is None if `kind` has no
                payload.
            weights: The flat destination of the updated weights. If None, the servers send no weights.
            codec: The encoding of the gradient.
            weights_codec: The encoding of the received weights.
            feedback: Encodes the gradient with error feedback, if `codec` is lossy.
            empty: The blocks for which this rank has no gradient. They are sent without a payload.
            ready: The blocks that may be sent, or None for all. A block that is not ready delays all later blocks.
            part: Which array of a checkpoint is sent: 0 for the weights, or n for the optimizer's n-th array.
            scalars: The optimizer's scalar state from a checkpoint, with one row per block.
            acknowledged: Called with the number of each acknowledged block.
            control: The data that accompanies the gradient. All groups share this object.
            local: Computes the new weights from the returned sums. If it is given, no weights are requested.
            nearby: Request no weights, because the engine pulls them from a follower on this machine.
        """
        if isinstance(gradient, Encoded) and gradient.codec is not codec:
            raise ValueError(f"a gradient in {gradient.codec.name}, where {codec.name} is sent")
        self._local = local
        self.nearby = nearby
        self._wants_weights = weights is not None and local is None and not nearby
        self._part = part
        self._scalars = scalars
        self._acknowledged = acknowledged
        self.step = step
        self.kind = kind
        self._blocks = blocks
        self._layout = layout
        self._gradient = gradient
        self._weights = weights
        self._codec = codec
        self._weights_codec = weights_codec
        self._feedback = feedback
        self._empty = empty
        self._ready = ready
        self._encoded: dict[int, tuple[PushCodec, memoryview, int]] = {}
        """The codec, bytes and CRC of each block that was sent but is not yet acknowledged."""
        self._unacknowledged = set(blocks)
        self._missing: set[int] = set()
        self.duplicates = 0
        """The number of blocks that the servers had already updated when this push arrived."""
        self._cursor = 0
        """The position in `_blocks` of the next block to send."""
        self._furthest = 0
        self._control = control or StepControl(layout)
        self._released: tuple[int, float] | None = None
        """The (view, norm) of the last RELEASE frame that the current stream sent. A leader may hold gradient sums
        without applying them, and this frame lets it apply them.
        """

    # --- sending

    def rewind(self) -> None:
        """Restart at the lowest unacknowledged block. Call this for a new stream or after a RESEND response."""
        self._furthest = max(self._furthest, self._cursor)
        self._cursor, self._released = 0, None

    @property
    def progress(self) -> int:
        """A number that grows when a block is first sent, and when it is acknowledged."""
        return max(self._furthest, self._cursor) + len(self._blocks) - len(self._unacknowledged)

    @property
    def release_due(self) -> bool:
        return self._control.release not in (None, self._released)

    def next_release(self) -> PushFrame | None:
        """Return the frame that lets the leader apply its held sums.

        Return None if no release is due, or if this stream has already sent the frame.
        """
        release = self._control.release
        if release is None or not self.release_due:
            return None
        self._released = release
        return PushFrame(
            block=self._blocks.start, step=self.step, kind=PushKind.RELEASE, view=release[0], norm=release[1]
        )

    def next_frame(self) -> PushFrame | None:
        """Return the frame of the next unsent block, or None if no block is left or the next block is not ready."""
        while self._cursor < len(self._blocks):
            block = self._blocks[self._cursor]
            if self._ready is not None and block not in self._ready:
                return None
            self._cursor += 1
            if block in self._unacknowledged:
                return self._frame(block)
        return None

    def bundle(self) -> list[PushFrame]:
        """Return all unsent frames, marked so that they share one log entry with the position."""
        frames = []
        while (frame := self.next_frame()) is not None:
            frame.bundled = True
            frames.append(frame)
        if frames:
            frames[-1].bundled, frames[-1].position = False, self.position
        return frames

    def _frame(self, block: int) -> PushFrame:
        control, layout = self._control, self._layout
        frame = partial(
            PushFrame,
            block=block,
            step=self.step,
            want_weights=self._wants_weights and block not in control.selection.kept,
            plan=control.plan,
            hold=control.holds,
        )
        absent = control.absent_in(block)
        if layout.holds_buffers(block) and self.kind is not PushKind.INITIAL:
            if control.buffers is None or absent.bit_count() == len(layout.tensors_in(block)):
                return frame(kind=PushKind.EMPTY)
            place, start = layout.block_slice(block), layout.trained_elements
            payload = encode(Codec.FP32, control.buffers[place.start - start : place.stop - start])
            return frame(crc=crc32c(payload), payload=payload, absent=absent)
        if self._gradient is None:
            return frame(kind=self.kind)
        if block in self._empty or (absent and absent.bit_count() == len(layout.tensors_in(block))):
            return frame(kind=PushKind.EMPTY)
        encoded = self._encoded.get(block)
        if encoded is None:
            place, codec = layout.block_slice(block), control.selection.codecs.get(block, self._codec)
            if isinstance(self._gradient, Encoded):
                payload = self._gradient.shorts[place].data.cast("B")
            elif self._feedback is not None:
                payload = self._feedback.encode(block, self._gradient[place], absent_spans(layout, block, absent))
            else:
                payload = encode(codec, self._gradient[place])
            encoded = (codec, payload, crc32c(payload))
            # Cache the encoded bytes for a resend. Initial values are not cached, because they may come from a file
            # that is larger than memory. A resend reads them again.
            if self.kind is not PushKind.INITIAL:
                self._encoded[block] = encoded
        codec, payload, crc = encoded
        if absent and ignores_zeros(layout.spec):
            absent = 0  # The zeros suffice, and servers of any release can apply them.
        return frame(
            kind=self.kind,
            codec=codec,
            crc=crc,
            part=self._part,
            scalars=() if self._scalars is None else tuple(self._scalars[block]),
            absent=absent,
            partial=bool(absent) and not layout.spec.param_groups,
            payload=payload,
        )

    # --- responses

    def handle_answer(self, frame: BlockFrame) -> bool:
        """Handle a response, and return whether it acknowledged a block. Responses to other steps are ignored.

        Raises:
            StepPassed: The servers have already applied a later step to the block.
            ProtocolError: A correct server would not send this response.
        """
        if frame.step != self.step or frame.status in (BlockStatus.STREAM_OPEN, BlockStatus.RELEASED):
            return False
        if frame.block not in self._blocks:
            raise ProtocolError(f"a server responded for block {frame.block}, which is not in its group")
        if frame.status is BlockStatus.SUMMED:
            if self._local is not None:
                self._local.summed(frame)
            self._control.summed(frame)
            return False
        if self.kind is PushKind.INITIAL:
            if frame.status is not BlockStatus.STORED:
                raise ProtocolError(f"a server responded to initial values with {frame.status.name}")
        else:
            self._check_version(frame)
        if frame.block not in self._unacknowledged:
            return False
        # Copy the weights first. If they are corrupt, the block must stay unacknowledged so that it is sent again.
        frozen = self._control.selection.kept.get(frame.block, NO_CHECKSUM) != NO_CHECKSUM
        if self._local is not None and frozen:
            self._local.leave_out(frame.block)
        if self._local is not None and not frozen:
            if not self._local.applied(frame):
                self._missing.add(frame.block)
        elif self._weights is not None:
            if len(frame.payload):
                copy_block(frame, self._layout, self._weights, self._weights_codec)
            else:
                selection = self._control.selection
                selection.reported[frame.block] = frame.crc
                if not frame.crc or selection.kept.get(frame.block) != frame.crc:
                    self._missing.add(frame.block)
        self._unacknowledged.discard(frame.block)
        self.duplicates += frame.status is BlockStatus.DUPLICATE
        self._encoded.pop(frame.block, None)
        if self._feedback is not None:
            self._feedback.acknowledged(frame.block)
        self._acknowledged(frame.block)
        self._control.applied(frame)
        return True

    def _check_version(self, frame: BlockFrame) -> None:
        if frame.status not in (BlockStatus.APPLIED, BlockStatus.DUPLICATE):
            raise ProtocolError(f"a server responded to a push with {frame.status.name}")
        if frame.version > self.step + 1:
            raise StepPassed(
                f"block {frame.block} is at version {frame.version}, this rank pushed step {self.step}",
                "check that no other process uses this rank, then restart this worker to resume at the current step",
            )
        if frame.version <= self.step:
            raise ProtocolError(
                f"block {frame.block} acknowledged for step {self.step} at version {frame.version}",
                f"expected {self.step + 1}",
            )

    # --- progress

    @property
    def complete(self) -> bool:
        return not self._unacknowledged

    @property
    def unacknowledged(self) -> tuple[int, ...]:
        return tuple(sorted(self._unacknowledged))

    def pulled(self) -> None:
        """Record that the blocks in `without_weights` have been pulled."""
        self._missing.clear()

    @property
    def without_weights(self) -> tuple[int, ...]:
        """The blocks that were acknowledged without weights and must be pulled."""
        return tuple(sorted(self._missing))


def ranges(blocks: Iterable[int]) -> str:
    """Format block numbers for a message, such as '0-3, 7'."""
    parts: list[list[int]] = []
    for block in sorted(blocks):
        if parts and block == parts[-1][1] + 1:
            parts[-1][1] = block
        else:
            parts.append([block, block])
    return listed((f"{low}" if low == high else f"{low}-{high}" for low, high in parts), ", ")
