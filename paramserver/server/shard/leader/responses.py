"""Builds the replies and errors that a group's leader sends on push streams. This code runs on the event loop.

A reply covers consecutive blocks of one run. It is therefore never larger than the run allows, and a stream that sends
single blocks gets single blocks.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any, TypeAlias

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal
from paramserver.numerics.codecs import Codec
from paramserver.server.shard.leader.proposer import SUM_THREAD, AggregatorHost
from paramserver.server.shard.leader.streams import RankStream, Request, StreamState
from paramserver.server.shard.leader.summed import Summed
from paramserver.server.shard.machine.encodings import Encodings
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.server.shard.machine.results import RejectedRows
from paramserver.server.shard.machine.state import BlockVersion, Shard
from paramserver.wire.block_runs import runs_of
from paramserver.wire.frames import BlockStatus
from paramserver.wire.runs import BlockReply, Reply

Due: TypeAlias = Mapping[Request, Sequence[int]]
"""The ascending indexes of the blocks to which each request gets a response."""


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
        self._bundles = self.info.create.spec.mode.asynchronous

    def _notify(self, stream: RankStream, status: BlockStatus, block: int, step: int, **fields: Any) -> None:
        """Send a reply that concerns the stream, and no particular block."""
        view, term = self.info.view.number, self._leader.term
        reply = Reply(status=status, block=block, step=step, version=step, view=view, term=term, **fields)
        reply.bundles = self._bundles
        self._leader.effects.post(stream.sink.reply, reply)

    def _report_sums(self, summed: Summed, due: Due, *, needs_norms: bool) -> None:
        """Report complete sums to the streams that need them before the update.

        If the step uses gradient clipping, each rank gets the blocks' norms and combines the norms of all blocks (S16
        one-norm). Ranks that update their own copy of the model also get the sums' values.
        """
        shared: dict[tuple[range, bool], Reply] = {}
        for request, indexes in due.items():
            stream, with_values = request.stream, request.stream.hello.want_sums
            if stream.state is StreamState.OPEN and (with_values or needs_norms):
                for span in _consecutive(indexes):
                    if (span, with_values) not in shared:
                        shared[span, with_values] = self._sums_reply(summed, span, with_values=with_values)
                    self._leader.effects.post(stream.sink.reply, shared[span, with_values])

    def _sums_reply(self, summed: Summed, span: range, *, with_values: bool) -> Reply:
        blocks = summed.blocks[span.start - summed.indexes.start : span.stop - summed.indexes.start]
        return Reply(
            status=BlockStatus.SUMMED,
            block=self.info.block_at(span.start),
            step=summed.step,
            version=summed.step,
            blocks=blocks if with_values else [BlockReply(norm=block.norm) for block in blocks],
            view=self.info.view.number,
            term=self._leader.term,
            divisor=self.info.divisor if with_values else 0,
            scalars=summed.squares,
        )

    def _acknowledge(self, due: Due, status: BlockStatus, identical: frozenset[int] = frozenset()) -> None:
        """Respond with the blocks' current versions. `identical` has the blocks to which all ranks sent the same.

        Requests that need the same reply share it. If the apply thread has not encoded the weights in the requested
        codec, the sum thread does so first.
        """
        alike: dict[tuple[Any, ...], list[Request]] = {}
        for request, indexes in due.items():
            hello = request.stream.hello
            form = *indexes, request.step, request.wanted, hello.weights_codec, hello.want_sums
            alike.setdefault(form, []).append(request)
        for requests in alike.values():
            request = requests[0]
            for first, states in self._states_of(due[request]):
                reply = self._acknowledgement(request, status, first, states)
                reply.identical = bool(identical) and identical.issuperset(range(first, first + len(states)))
                if request.wanted and (unencoded := self._add_weights(reply, request, first, states)):
                    encode, send = partial(_encode_weights, reply, unencoded), partial(self._send_encoded, requests)
                    self._leader.effects.post(self._leader.run, SUM_THREAD, encode, send)
                else:
                    self._send(requests, reply)

    def _states_of(self, indexes: Iterable[int]) -> list[tuple[int, list[BlockVersion]]]:
        """Divide the blocks into those that share a reply. Return the first index and the states of each share."""
        spans: list[tuple[int, list[BlockVersion]]] = []
        following = None
        for index in indexes:
            state = self.shard.block_versions[index]
            if following != (index, state.version, state.clocks):
                spans.append((index, []))
            spans[-1][1].append(state)
            following = index + 1, state.version, state.clocks
        return spans

    def _acknowledgement(self, request: Request, status: BlockStatus, first: int, states: list[BlockVersion]) -> Reply:
        """Build a reply without weights. A rank uses each CRC to check that its copy of the block is current."""
        info, blocks, wants_digests = self.info, [], request.stream.hello.want_sums
        warnings: tuple[str, ...] = ()
        for index, state in enumerate(states, first):
            digest = state.digest_of(state.version) or b"" if wants_digests else b""
            blocks.append(BlockReply(Codec.FP32, state.crc, b"", state.norm, 0, digest))
            warnings += self.shard.warnings(info.block_at(index))
        return Reply(
            status=status,
            block=info.block_at(first),
            step=request.step,
            version=states[0].version,
            blocks=blocks,
            view=info.view.number,
            term=self._leader.term,
            clocks=states[0].clocks,
            warnings=warnings,
            bundles=self._bundles,
            learning_rate=info.steps.rate_at(request.step) if wants_digests else None,
        )

    def _add_weights(
        self, reply: Reply, request: Request, first: int, states: list[BlockVersion]
    ) -> list[tuple[BlockReply, Encodings]]:
        """Put the wanted weights into the reply, and return the blocks whose weights are not encoded yet."""
        unencoded = []
        for index, (block, state) in enumerate(zip(reply.blocks, states, strict=True), first):
            if index in request.wanted and state.encodings is not None:
                block.codec = self.info.codec_of(self.info.numbers[index], request.stream.hello.weights_codec)
                if (encoded := state.encodings.ready(block.codec)) is None:
                    unencoded.append((block, state.encodings))
                else:
                    _, block.payload, block.crc = encoded
        return unencoded

    def _send(self, requests: list[Request], reply: Reply) -> None:
        for request in requests:
            if request.stream.state is StreamState.OPEN:
                self._leader.effects.post(request.stream.sink.reply, reply)

    def _send_encoded(self, requests: list[Request], reply: Reply) -> None:
        self._send(requests, reply)
        self._leader.effects.flush()


def _encode_weights(reply: Reply, unencoded: list[tuple[BlockReply, Encodings]]) -> Reply:
    for block, encodings in unencoded:
        _, block.payload, block.crc = encodings.make(block.codec)
    return reply


def _consecutive(indexes: Iterable[int]) -> list[range]:
    return [range(first, first + count) for first, count in runs_of(indexes)]


def far_ahead(block: int, step: int, version: int) -> Refusal:
    return Refusal(
        Reason.FAR_AHEAD,
        f"block {block}: expected a step up to {version + 1}, received {step}",
        field="step",
        expected=f"at most {version + 1}",
        received=str(step),
        hint="a worker computes step s from version s of every block",
        version=version,
    )


def out_of_order(block: int, step: int, expected: int) -> Refusal:
    return Refusal(
        Reason.OUT_OF_ORDER,
        f"block {block} of step {step}: expected block {expected} before it",
        field="block",
        expected=str(expected),
        received=str(block),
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
