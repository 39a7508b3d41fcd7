"""Receives a model's initial values at a group's leader, and proposes them to the log (M3 initial-values-once).

Only the client that holds the model's initialization lease may write these values. The state machine enforces this by
checking the lease's epoch, so this module does not. Each stream has at most `initial_blocks_in_flight` blocks that are
accepted but not yet stored.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal, disk_full, invalid
from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.runtime.interface import Committed, Outcome, Refused
from paramserver.model.grouped_update import has_norm_mark, is_per_tensor
from paramserver.numerics.codecs import check_size, decode
from paramserver.numerics.types import FLOAT
from paramserver.server.features import ALL_PLANS, OMITTED, require
from paramserver.server.shard.leader.proposer import SUM_THREAD, ShardProposer
from paramserver.server.shard.leader.streams import InitialStream, StreamState
from paramserver.server.shard.leader.summed import SumCommand
from paramserver.server.shard.machine.commands import InitialBlock, encode_initial, new_buffer, scalars_trailer
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.server.shard.machine.results import Rejected, RejectReason, Stored
from paramserver.server.shard.machine.state import Shard
from paramserver.wire.frames import BlockStatus, PushKind
from paramserver.wire.runs import Reply, Run


class Initialization:
    """Encodes the values of one stream on the sum thread, proposes them, and acknowledges each stored block."""

    def __init__(
        self,
        stream: InitialStream,
        shard: Shard,
        leader: ShardProposer,
        *,
        in_flight_max: int,
        lacking: Callable[[str], Sequence[NodeId]],
    ) -> None:
        self._stream = stream
        self._shard = shard
        self._leader = leader
        self._in_flight_max = in_flight_max
        self._lacking = lacking

    def process_pending(self) -> None:
        stream = self._stream
        if stream.pending is None or stream.state is not StreamState.OPEN or stream.in_flight >= self._in_flight_max:
            return
        run, admitted = stream.pending
        info = self._shard.info
        try:
            self._check(info, run)
        except Refusal as refusal:
            self._leader.end(stream, refusal)
            return
        sum_window = self._leader.sum_window
        if not sum_window.take(
            self._bytes_of(info, run), always=stream.in_flight == 0, later=self._leader.retry_pending
        ):
            return
        stream.pending = None
        stream.in_flight += 1
        self._leader.effects.post(admitted)
        self._leader.effects.post(
            self._leader.run,
            SUM_THREAD,
            lambda: _encode(info, stream.hello.initialization_epoch, run),
            lambda made: self._encoded(run, made, self._bytes_of(info, run)),
        )

    @staticmethod
    def _bytes_of(info: ShardInfo, run: Run) -> int:
        return 4 * info.layout.block_elements(run.block)

    def _check(self, info: ShardInfo, run: Run) -> None:
        block = run.blocks[0]
        if block.kind is not PushKind.INITIAL:
            raise invalid("kind", "INITIAL", block.kind.name)
        if len(run.blocks) > 1:
            raise invalid("further", "one block of initial values per frame", len(run.blocks))
        if info.index_of(run.block) is None:
            raise info.not_here("block", run.block)
        loaded = info.create.loaded is not None
        if problem := self._shard.part_problem(run.block, run.part, run.scalars, loaded=loaded):
            slots = self._shard.slots
            expected = f"0 to {slots}, with the optimizer's numbers beside part 0" if info.create.loaded else "0"
            raise invalid("part", expected, problem)
        if run.scalars and is_per_tensor(info.layout, run.block, run.scalars):
            require(OMITTED, self._lacking, "a checkpoint whose pushes have omitted tensors")
        if has_norm_mark(info.create.spec, run.scalars):
            require(ALL_PLANS, self._lacking, "a checkpoint of this model's clipped steps")
        check_size(block.codec, len(block.payload), info.layout.block_elements(run.block))

    def _encoded(self, run: Run, made: SumCommand | Refusal, size: int) -> None:
        for retry in self._leader.sum_window.give(size):
            self._leader.effects.post(retry)
        if self._stream.state is StreamState.OPEN:
            if isinstance(made, Refusal):
                self._leader.end(self._stream, made)
            else:
                self._leader.effects.post(
                    self._leader.propose, made.payload, made.crc, lambda outcome: self._outcome(run, outcome)
                )
        self._leader.effects.flush()

    def _outcome(self, run: Run, outcome: Outcome) -> None:
        stream = self._stream
        if stream.state is StreamState.OPEN:
            if isinstance(outcome, Committed) and isinstance(outcome.result, Stored):
                stream.in_flight -= 1
                stored = Reply(status=BlockStatus.STORED, block=run.block, term=self._leader.term)
                self._leader.effects.post(stream.sink.reply, stored)
                self.process_pending()
            elif isinstance(outcome, Committed):
                self._leader.end(stream, self._not_stored(outcome.result))
            elif isinstance(outcome, Refused) and outcome.busy:
                self._leader.end(stream, Refusal(Reason.BUSY, "the log is full at the moment", retry_after_ms=100))
            elif isinstance(outcome, Refused) and outcome.full:
                self._leader.end(stream, disk_full(self._leader.group))
            else:
                self._leader.end(stream, self._leader.not_leader())
        self._leader.effects.flush()

    def _not_stored(self, result: object) -> Refusal:
        if isinstance(result, Rejected) and result.reason is RejectReason.ALREADY_OPEN:
            return already_open(result.model)
        if isinstance(result, Rejected) and result.reason is RejectReason.EPOCH:
            return Refusal(
                Reason.STALE_LEASE, "another client is initializing this model", field="initialization_epoch"
            )
        message = result.message if isinstance(result, Rejected) else "unexpected result of apply"
        return Refusal(Reason.INVALID, message)


def stream_open(info: ShardInfo, term: int) -> Reply:
    return Reply(status=BlockStatus.STREAM_OPEN, block=info.create.first_block, view=info.view.number, term=term)


def already_open(model: int) -> Refusal:
    return Refusal(
        Reason.ALREADY_OPEN,
        f"model {model} is open, so its initial values cannot change",
        field="model",
        hint="pull its values instead",
    )


def _encode(info: ShardInfo, epoch: int, run: Run) -> SumCommand | Refusal:
    """Validate the values and build their command, on the sum thread."""
    block = run.blocks[0]
    if (found := crc32c(block.payload)) != block.crc:
        return Refusal(
            Reason.CHECKSUM,
            f"block {run.block}: the payload's CRC32C is {found:#010x}, the header says {block.crc:#010x}",
            field="crc",
            expected=f"{found:#010x}",
            received=f"{block.crc:#010x}",
        )
    elements = info.layout.block_elements(run.block)
    buffer, content = new_buffer(elements, trailer=scalars_trailer(run.scalars))
    values = decode(block.codec, block.payload, elements, content.view(FLOAT))
    if info.must_be_finite(run.block) and not np.isfinite(values).all():
        first = int(np.argmin(np.isfinite(values)))
        tensor, place = info.layout.tensor_at(info.layout.block_slice(run.block).start + first)
        received = f"{values[first]} in tensor {tensor!r} element {place}"
        if not info.may_have_overflowed(run.part, run.scalars):
            return invalid("initial values", "finite numbers", received, reason=Reason.NON_FINITE)
    command = InitialBlock(
        model=info.create.model,
        generation=info.create.generation,
        epoch=epoch,
        block=run.block,
        elements=elements,
        loaded=info.create.loaded is not None,
        part=run.part,
        scalars=run.scalars,
    )
    payload = encode_initial(command, buffer)
    return SumCommand(payload, crc32c(payload))
