"""Builds the responses and errors that a group's leader sends on push streams.

`GradientAggregator` inherits from `PushResponder` and decides when to respond. This code runs on the event loop.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal
from paramserver.numerics.codecs import Codec
from paramserver.server.shard.leader.block_sum import BlockSum
from paramserver.server.shard.leader.open_sum import HeaderlessSum
from paramserver.server.shard.leader.proposer import SUM_THREAD, AggregatorHost
from paramserver.server.shard.leader.streams import RankStream, StreamState
from paramserver.server.shard.machine.encodings import EncodedBlock
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.server.shard.machine.results import RejectedRows, Updated
from paramserver.server.shard.machine.state import BlockVersion, Shard
from paramserver.wire.frames import BlockFrame, BlockStatus, PushFrame


class PushResponder:
    """Responds to the push streams of one model."""

    def __init__(self, shard: Shard, leader: AggregatorHost) -> None:
        self.shard = shard
        self.info: ShardInfo = shard.info
        """The shard's info as of the last result that the leader handled. The apply thread runs ahead of the leader, so
        `shard.info` may already have the next view (set of workers). The leader uses this copy instead, because a
        contribution from one view must never enter a sum of the next.
        """
        self._leader = leader

    def _report_sum(self, block_sum: BlockSum, streams: Iterable[RankStream]) -> None:
        """Report a complete sum to the streams that need it before the update.

        If the step uses gradient clipping, each rank gets the block's norm and combines the norms of all blocks (S16
        one-norm). Ranks that update their own copy of the model also get the sum's values.
        """
        if (summed := block_sum.summed) is None:
            return
        frames: dict[bool, BlockFrame] = {}
        for stream in streams:
            wants = stream.hello.want_sums
            if stream.state is StreamState.OPEN and (wants or (block_sum.clips and block_sum.holders)):
                if wants not in frames:
                    frames[wants] = self._sum_frame(block_sum, summed, with_values=wants)
                self._leader.effects.post(stream.sink.reply, frames[wants])

    def _sum_frame(self, block_sum: BlockSum, summed: HeaderlessSum, *, with_values: bool) -> BlockFrame:
        step, grouped = block_sum.step, summed.command.grouped
        fields: dict[str, Any] = {"norm": summed.norm, "scalars": summed.squares}
        if with_values:
            fields |= {"divisor": self.info.divisor, "absent": 0 if grouped is None else grouped.absent}
        values = summed.values if with_values else None
        return self._frame(block_sum.block, step, step, BlockStatus.SUMMED, values, **fields)

    def _reply(self, block_sum: BlockSum, result: Updated) -> None:
        """Acknowledge an applied sum. Streams that want the same codec share one frame, so it is encoded only once."""
        alike: dict[Codec | None, list[RankStream]] = {}
        identical = len(block_sum.checksums) == 1 < block_sum.contributors.bit_count()
        for stream, wants in block_sum.waiting.items():
            alike.setdefault(stream.hello.weights_codec if wants else None, []).append(stream)
        for codec, streams in alike.items():
            self._answer(streams, codec, block_sum.index, block_sum.step, BlockStatus.APPLIED, result, identical)

    def _reply_behind(self, stream: RankStream, index: int, step: int, wants: bool) -> None:
        """Respond to a step that is already applied, with the block's current version and weights."""
        if stream.state is not StreamState.OPEN:
            return
        now = self.shard.block_versions[index]
        codec = stream.hello.weights_codec if wants else None
        self._answer([stream], codec, index, step, BlockStatus.DUPLICATE, now)

    def _answer(
        self,
        streams: list[RankStream],
        codec: Codec | None,
        index: int,
        step: int,
        status: BlockStatus,
        state: Updated | BlockVersion,
        identical: bool = False,
    ) -> None:
        """Respond with the weights in `codec`, or without weights if `codec` is None.

        If the apply thread has not encoded the weights already, the sum thread encodes them.
        """
        block, encodings = self.info.block_at(index), state.encodings
        codec = None if codec is None else self.info.codec_of(block, codec)
        fields: dict[str, Any] = {"norm": state.norm, "identical": identical}
        if any(stream.hello.want_sums for stream in streams):
            digest = state.digest if isinstance(state, Updated) else state.digest_of(state.version)
            fields |= {"digest": digest or b"", "learning_rate": self.info.steps.rate_at(step)}

        def reply(encoded: EncodedBlock | None) -> None:
            if encoded is None and encodings is not None:
                fields["crc"] = state.crc  # The rank uses the CRC to check that its copy of the block is current.
            frame = self._frame(block, step, state.version, status, encoded, **fields)
            for stream in streams:
                if stream.state is StreamState.OPEN:
                    self._leader.effects.post(stream.sink.reply, frame)

        def made(encoded: EncodedBlock) -> None:
            reply(encoded)
            self._leader.effects.flush()

        encoded = encodings.ready(codec) if encodings is not None and codec is not None else None
        if encoded is not None or encodings is None or codec is None:
            reply(encoded)
        else:
            wanted = codec
            self._leader.effects.post(self._leader.run, SUM_THREAD, lambda: encodings.make(wanted), made)

    def _frame(
        self,
        block: int,
        step: int,
        version: int,
        status: BlockStatus,
        encoded: EncodedBlock | None = None,
        **fields: Any,
    ) -> BlockFrame:
        if encoded is not None:
            fields |= {"codec": encoded.codec, "crc": encoded.crc, "payload": encoded.payload}
        return BlockFrame(
            block=block,
            step=step,
            version=version,
            status=status,
            view=self.info.view.number,
            term=self._leader.term,
            warnings=self.shard.warnings(block),
            **fields,
        )

    def _far_ahead(self, frame: PushFrame, version: int) -> Refusal:
        return Refusal(
            Reason.FAR_AHEAD,
            f"block {frame.block}: expected a step up to {version + 1}, received {frame.step}",
            field="step",
            expected=f"at most {version + 1}",
            received=str(frame.step),
            hint="a worker computes step s from version s of every block",
            version=version,
        )

    def _out_of_order(self, frame: PushFrame, skipped: int) -> Refusal:
        expected = self.info.block_at(skipped)
        return Refusal(
            Reason.OUT_OF_ORDER,
            f"block {frame.block} of step {frame.step}: expected block {expected} before it",
            field="block",
            expected=str(expected),
            received=str(frame.block),
            hint="every rank sends the blocks of a step in ascending order",
        )


def table_full(result: RejectedRows) -> Refusal:
    return Refusal(Reason.CONFLICT, result.message, condition=Condition.TABLE_FULL, field="max_rows", hint=result.hint)


def view_changed(number: int) -> Refusal:
    return Refusal(
        Reason.VIEW_CHANGED,
        f"the view is {number} now: open a new stream and start at the lowest unacknowledged block",
        field="hello.view",
        expected=str(number),
        view=number,
    )
