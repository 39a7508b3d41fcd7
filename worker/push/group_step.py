"""The blocks of one step that belong to one group: what was sent, and what was acknowledged.

Invariants: a block is encoded once, when it is first sent, and the same bytes are sent again until the block is
acknowledged (S12 encode-once); blocks are sent in ascending order, each once it is ready (S5 one-block-order); on a new
stream exactly the unacknowledged blocks are sent again; an answer counts only if it is for this step and this group,
and if its bytes have the checksum that it names. Must not know: streams, leaders, other groups.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from functools import partial

import numpy as np
import numpy.typing as npt

from paramserver.common.checksum import crc32c
from paramserver.common.listing import listed
from paramserver.model.grouped_update import first_scalars
from paramserver.model.layout import Layout
from paramserver.numerics.codecs import Codec, Encoded, Values
from paramserver.numerics.gradient_codecs import PushCodec, encode
from paramserver.wire.frames import BlockFrame, BlockStatus, PushFrame, PushKind
from paramserver.worker.errors import ProtocolError, StepPassed
from paramserver.worker.pull.blocks import copy_block
from paramserver.worker.pull.destination import HeldBlocks
from paramserver.worker.push.control import NO_CHECKSUM, StepControl
from paramserver.worker.push.error_feedback import ErrorFeedback
from paramserver.worker.push.local_update import LocalStep


class GroupStep:
    """One group's `blocks` of one step."""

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
        scalars: npt.NDArray[np.float64] | None = None,
        acknowledged: Callable[[int], None] = lambda _: None,
        control: StepControl | None = None,
        local: LocalStep | None = None,
        nearby: bool = False,
    ) -> None:
        """gradient: (elements,) of the whole model, as `wire.layout` lays it out, as float32 or encoded in `codec`;
            None for kinds without payload.
        weights: (elements,), where the blocks at version step + 1 are put; None: no weights are sent back.
        codec, weights_codec: in which gradients are sent and weights are received.
        feedback: encodes in place of `codec` alone, where that leaves something out.
        empty: blocks that this rank has no gradient for; they are sent without one.
        ready: blocks that may be sent; the first one that is missing holds back all behind it. None: all may.
        part, scalars: of a checkpoint: which array this is (0: the weights, n: the optimizer's n-th), and the numbers
            that the optimizer keeps for each block (blocks, numbers).
        acknowledged: called with each block that is acknowledged.
        control: what is sent with the gradient, shared by all groups.
        local: computes the new weights from returned sums, so that none are requested.
        nearby: the engine pulls the weights from a follower on this machine, so none are requested."""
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
        """By block: codec, bytes and CRC of what was sent and is not acknowledged."""
        self._unacknowledged = set(blocks)
        self._missing: set[int] = set()
        self.duplicates = 0
        """Number of blocks that the servers had applied before this push of them arrived."""
        self._cursor = 0
        """The position in `_blocks` of the next block to send."""
        self._control = control or StepControl(layout)
        self._released: tuple[int, float] | None = None
        """The release that the current stream has sent."""

    # --- sending

    def rewind(self) -> None:
        """For a new stream, or after RESEND: begin again at the lowest unacknowledged block."""
        self._cursor, self._released = 0, None

    @property
    def release_due(self) -> bool:
        return self._control.release not in (None, self._released)

    def next_release(self) -> PushFrame | None:
        """The step's release, if it is due and this stream has not sent it yet."""
        release = self._control.release
        if release is None or not self.release_due:
            return None
        self._released = release
        return PushFrame(
            block=self._blocks.start, step=self.step, kind=PushKind.RELEASE, view=release[0], norm=release[1]
        )

    def next_frame(self) -> PushFrame | None:
        """The next block that this stream has not sent yet; None if there is none, or it is not ready."""
        while self._cursor < len(self._blocks):
            block = self._blocks[self._cursor]
            if self._ready is not None and block not in self._ready:
                return None
            self._cursor += 1
            if block in self._unacknowledged:
                return self._frame(block)
        return None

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
        if block in self._empty:
            return frame(kind=PushKind.EMPTY)
        encoded = self._encoded.get(block)
        if encoded is None:
            place, codec = layout.block_slice(block), control.selection.codecs.get(block, self._codec)
            if isinstance(self._gradient, Encoded):
                payload = self._gradient.shorts[place].data.cast("B")
            elif self._feedback is not None:
                payload = self._feedback.encode(block, self._gradient[place])
            else:
                payload = encode(codec, self._gradient[place])
            encoded = (codec, payload, crc32c(payload))
            # Initial values may come from a file that is larger than memory, so a resend reads them again.
            if self.kind is not PushKind.INITIAL:
                self._encoded[block] = encoded
        codec, payload, crc = encoded
        scalars = () if self._scalars is None else self._scalars[block, : len(first_scalars(layout, block))].tolist()
        return frame(
            kind=self.kind,
            codec=codec,
            crc=crc,
            part=self._part,
            scalars=tuple(scalars),
            absent=absent,
            payload=payload,
        )

    # --- answers

    def handle_answer(self, frame: BlockFrame) -> bool:
        """Handle an answer. Returns whether it acknowledged a block. Answers to other steps are ignored.

        Raises StepPassed when the block is beyond this step, ProtocolError for an answer that no correct server gives.
        """
        if frame.step != self.step or frame.status in (BlockStatus.STREAM_OPEN, BlockStatus.RELEASED):
            return False
        if frame.block not in self._blocks:
            raise ProtocolError(f"a server answered for block {frame.block}, which is not in its group")
        if frame.status is BlockStatus.SUMMED:
            if self._local is not None:
                self._local.summed(frame)
            self._control.summed(frame)
            return False
        if self.kind is PushKind.INITIAL:
            if frame.status is not BlockStatus.STORED:
                raise ProtocolError(f"a server answered initial values with {frame.status.name}")
        else:
            self._check_version(frame)
        if frame.block not in self._unacknowledged:
            return False
        # Copy first: an answer with damaged bytes must not acknowledge the block, which is then sent again.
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
            raise ProtocolError(f"a server answered a push with {frame.status.name}")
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

    # --- what is left

    @property
    def complete(self) -> bool:
        return not self._unacknowledged

    @property
    def unacknowledged(self) -> tuple[int, ...]:
        return tuple(sorted(self._unacknowledged))

    def pulled(self) -> None:
        """The weights of `without_weights` have arrived."""
        self._missing.clear()

    @property
    def without_weights(self) -> tuple[int, ...]:
        """Acknowledged blocks whose answer carried no weights: these have to be pulled."""
        return tuple(sorted(self._missing))


def ranges(blocks: Iterable[int]) -> str:
    """Blocks for people: '0-3, 7'."""
    parts: list[list[int]] = []
    for block in sorted(blocks):
        if parts and block == parts[-1][1] + 1:
            parts[-1][1] = block
        else:
            parts.append([block, block])
    return listed((f"{low}" if low == high else f"{low}-{high}" for low, high in parts), ", ")
