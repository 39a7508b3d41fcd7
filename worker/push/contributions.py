"""Encodes one step's gradient block by block. This is where the gradient becomes bytes.

A block is encoded once, and every retry sends the same bytes (S12 encode-once). Several threads may encode different
blocks at the same time.
"""

from __future__ import annotations

from collections.abc import Container

from paramserver.common.checksum import crc32c
from paramserver.model.grouped_update import absent_spans, ignores_zeros
from paramserver.model.layout import Layout
from paramserver.numerics.codecs import Codec, Encoded, Values
from paramserver.numerics.gradient_codecs import PushCodec, encode
from paramserver.wire.frames import PushKind
from paramserver.wire.runs import Contribution
from paramserver.worker.push.control import StepControl
from paramserver.worker.push.error_feedback import ErrorFeedback


class Contributions:
    """What one rank contributes to each block in one step."""

    __slots__ = ("_codec", "_empty", "_encoded", "_feedback", "control", "gradient", "kind", "layout", "ready", "step")

    def __init__(
        self,
        layout: Layout,
        step: int,
        kind: PushKind,
        gradient: Values | None,
        control: StepControl,
        codec: PushCodec = Codec.FP32,
        feedback: ErrorFeedback | None = None,
        empty: Container[int] = (),
        ready: set[int] | None = None,
    ) -> None:
        """The arguments are those of `Engine.begin`. `feedback` encodes the gradient if `codec` is lossy."""
        if isinstance(gradient, Encoded) and gradient.codec is not codec:
            raise ValueError(f"a gradient in {gradient.codec.name}, where {codec.name} is sent")
        self.layout, self.step, self.kind, self.gradient, self.control = layout, step, kind, gradient, control
        self._codec, self._feedback, self._empty, self.ready = codec, feedback, empty, ready
        self._encoded: dict[int, Contribution] = {}
        """The blocks that were sent but are not yet acknowledged."""

    def of_block(self, block: int, want_weights: bool) -> Contribution:
        """Return the contribution to a dense block."""
        if self.control.dense and not self.control.selection.codecs:
            payload, crc = self.control.dense[block]
            return Contribution(PushKind.GRADIENT, Codec.FP32, crc, payload, 0, want_weights)
        if (known := self._encoded.get(block)) is None:
            known = self._encoded[block] = self._encode(block, want_weights)
        return known

    def _encode(self, block: int, want_weights: bool) -> Contribution:
        control, layout, gradient = self.control, self.layout, self.gradient
        place, absent = layout.block_slice(block), control.absent_in(block)
        has_no_tensor = absent and absent.bit_count() == len(layout.tensors_in(block))
        if layout.holds_buffers(block):
            if control.buffers is None or has_no_tensor:
                return Contribution(PushKind.EMPTY, want_weights=want_weights)
            start = layout.trained_elements
            payload = encode(Codec.FP32, control.buffers[place.start - start : place.stop - start])
            return Contribution(PushKind.GRADIENT, Codec.FP32, crc32c(payload), payload, absent, want_weights)
        if gradient is None or has_no_tensor or block in self._empty:
            return Contribution(self.kind if gradient is None else PushKind.EMPTY, want_weights=want_weights)
        codec = control.selection.codecs.get(block, self._codec)
        if isinstance(gradient, Encoded):
            payload = gradient.shorts[place].data.cast("B")
        elif self._feedback is not None:
            payload = self._feedback.encode(block, gradient[place], absent_spans(layout, block, absent))
        else:
            payload = encode(codec, gradient[place])
        if absent and ignores_zeros(layout.spec):
            absent = 0  # The zeros suffice.
        return Contribution(self.kind, codec, crc32c(payload), payload, absent, want_weights)

    def of_rows(self, shard: int) -> list[Contribution]:
        """Return the pieces of the rows for the shard at this position. There are none until the step is submitted."""
        if (rows := self.control.rows) is None:
            return []
        if self.kind is PushKind.SKIP:
            return [Contribution(PushKind.SKIP)]
        if not rows or not rows[shard]:
            return [Contribution(PushKind.EMPTY)]
        return [Contribution(PushKind.GRADIENT, Codec.FP32, crc, payload) for payload, crc in rows[shard]]

    def acknowledged(self, block: int) -> None:
        if self._feedback is not None:
            self._feedback.acknowledged(block)
        self._encoded.pop(block, None)
