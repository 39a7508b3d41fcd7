"""Handles the pushes of an asynchronous model at a group's leader. Each frame becomes a command without being summed.

Each block has one clock per rank, which counts that rank's applied pushes. The state machine uses the clocks to ignore
duplicates (Y1 one-clock-per-rank). This module only avoids needless commands and limits memory.

A small push is proposed at once, unless earlier small pushes to its block are still being committed. It then waits for
them, and shares the next log entry with all other waiting pushes (Y5 batched-pushes).

The staleness limit is the number of steps by which a rank may be ahead of the slowest rank. The leader acknowledges a
push once the push is applied and this limit allows the rank to compute its next step (Y3 bounded-staleness). The
response carries the block's newest weights.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from typing import TypeAlias

from paramserver.common.checksum import crc32c
from paramserver.common.errors import invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.runtime.interface import Outcome, Refused
from paramserver.model import clocks
from paramserver.model.plan import decode_plan
from paramserver.server.features import BATCHES
from paramserver.server.shard.leader.aggregation import GradientAggregator
from paramserver.server.shard.leader.open_sum import HeaderlessSum, SumCommand, SumFailure
from paramserver.server.shard.leader.proposer import SUM_THREAD, AggregatorHost
from paramserver.server.shard.leader.streams import RankStream, StreamState
from paramserver.server.shard.leader.sum_kinds import sum_of
from paramserver.server.shard.machine.batches import encode_batch
from paramserver.server.shard.machine.encodings import EncodedBlock
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.server.shard.machine.results import Duplicate, Rejected, Updated
from paramserver.server.shard.machine.state import BlockVersion, Shard
from paramserver.wire.frames import BlockStatus, PushFrame, PushKind

SMALL_BYTES = 128 << 10
"""Up to this size, the fixed costs of a thread and of a log entry exceed the cost of a push's bytes."""
BATCH_BYTES = 1 << 20


@dataclass(slots=True, eq=False)
class _Push:
    """One block of one rank's push, from its admission until it is applied."""

    rank: int
    index: int
    step: int
    base_version: int | None
    encoded: bool = False
    shares: bool = False
    """Whether the push is one small command, which may share a log entry."""


_Logged: TypeAlias = tuple[_Push, SumCommand]


@dataclass(frozen=True, slots=True)
class _Waiter:
    stream: RankStream
    step: int
    wants_weights: bool
    status: BlockStatus


def aggregator_for(shard: Shard, leader: AggregatorHost, *, window: int) -> GradientAggregator:
    kind = AsyncPushes if shard.info.create.spec.mode.asynchronous else GradientAggregator
    return kind(shard, leader, window=window)


class AsyncPushes(GradientAggregator):
    """Handles the pushes of one model. Each rank may have `window` blocks that are admitted but not yet applied."""

    def __init__(self, shard: Shard, leader: AggregatorHost, *, window: int) -> None:
        self._pushes: dict[int, dict[int, _Push]] = {}
        """The pushes in progress, by rank and then by block index."""
        self._waiters: dict[int, dict[int, _Waiter]] = {}
        """The streams that wait for a response, by block index and then by rank."""
        self._unlogged: list[_Logged] = []
        """The commands that the log rejected as busy."""
        self._queued: dict[int, deque[_Logged]] = {}
        """The small pushes that wait for an entry, by block index."""
        self._in_flight: dict[int, list[_Logged]] = {}
        """The small pushes in each block's latest entry, until the proposal has an outcome."""
        self._alone: dict[int, ShardInfo] = {}
        self._window = window
        super().__init__(shard, leader, window=window)

    def drop(self) -> None:
        for pushes in self._pushes.values():
            for push in tuple(pushes.values()):
                self._forget(push)
        self._waiters.clear()
        self._unlogged.clear()
        self._queued.clear()
        self._in_flight.clear()
        self._alone.clear()

    def _enter_view(self, info: ShardInfo) -> set[RankStream]:
        """Drop the unapplied pushes, and return the streams that must resend them.

        An applied push is not resent, even if its response is still waiting for slower ranks.
        """
        versions, waiters = self.shard.block_versions, dict(self._waiters)
        lost = {
            waiter.stream
            for index, by_rank in waiters.items()
            for rank, waiter in by_rank.items()
            if versions[index].clocks[rank] <= waiter.step
        }
        self._catch_up(info)
        self.drop()
        for index, by_rank in waiters.items():
            self._waiters[index] = {rank: waiter for rank, waiter in by_rank.items() if waiter.stream not in lost}
        return lost

    def drained(self) -> bool:
        encoded = all(push.encoded for pushes in self._pushes.values() for push in pushes.values())
        return encoded and not self._unlogged and not any(self._queued.values())

    # --- admission

    def _admit_frame(self, stream: RankStream, frame: PushFrame) -> bool:
        index, rank, step = self._validate(frame), stream.rank, frame.step
        now = self.shard.block_versions[index].clocks
        if step > now[rank]:
            raise clocks.gap(f"block {frame.block}", rank, now[rank], step)
        waiter = self._waiters.get(index, {}).get(rank)
        if waiter is not None and waiter.stream is stream:
            raise invalid("block", "a response to a block before its next push", f"block {frame.block} again")
        pushes = self._pushes.setdefault(rank, {})
        if (earlier := pushes.get(index)) is not None and earlier.step < now[rank]:
            # The state machine has applied the earlier push. Wait until `self.applied()` has handled the result.
            return False
        if step < now[rank]:
            self._leader.count("pushes_duplicate")
        elif earlier is not None:
            self._leader.count("pushes_repeated")
        elif self._admits(index, step, now, len(pushes)):
            self._begin(_Push(rank, index, step, frame.base_version), frame)
        else:
            return False
        status = BlockStatus.DUPLICATE if step < now[rank] else BlockStatus.APPLIED
        wants = frame.want_weights or stream.hello.want_weights
        self._waiters.setdefault(index, {})[rank] = _Waiter(stream, step, wants, status)
        self._acknowledge(index, only=rank)
        return True

    def _validate(self, frame: PushFrame) -> int:
        index = super()._validate(frame)
        if frame.hold or frame.kind is PushKind.RELEASE:
            raise invalid("hold", "none, because an asynchronous model has no sums to hold", "a hold or a release")
        if decode_plan(frame.plan, self.info.create.spec).max_grad_norm is not None:
            raise invalid("max_grad_norm", "none, because an asynchronous model has no mean gradient", "a limit")
        return index

    def _admits(self, index: int, step: int, now: clocks.Clocks, in_flight: int) -> bool:
        """Return whether the push may be logged now, and if so reserve memory for it.

        A rank that has no block in progress can always reserve memory, even if the node has reached its memory limit.
        """
        leader, spec = self._leader, self.info.create.spec
        if not leader.accepts_gradients or in_flight >= self._window or min(now) < clocks.floor(spec, step):
            return False
        return leader.sum_window.take(self._bytes_of(index), always=not in_flight, later=leader.retry_pending_frames)

    def _begin(self, push: _Push, frame: PushFrame) -> None:
        self._pushes[push.rank][push.index] = push
        self._leader.count("pushes_taken")
        alone = sum_of(self.info, push.index)(self._info_of(push.rank), frame.block, push.step, frame.plan)
        if not frame.earlier and max(len(frame.payload), 4 * self.shard.elements(push.index)) <= SMALL_BYTES:
            self._leader.effects.post(self._encoded, push, alone.take(push.rank, frame))
            return
        self._leader.effects.post(
            self._leader.run,
            SUM_THREAD,
            lambda: alone.take(push.rank, frame),
            lambda outcome: self._encoded(push, outcome),
        )

    def _info_of(self, rank: int) -> ShardInfo:
        """Return a `ShardInfo` whose only member is `rank`.

        A push is encoded by the same code that sums synchronous gradients. With only one member, that code treats the
        single push as a complete sum.
        """
        if rank not in self._alone:
            view = self.info.view
            epochs = tuple(epoch if other == rank else 0 for other, epoch in enumerate(view.lease_epochs))
            self._alone[rank] = replace(self.info, view=replace(view, lease_epochs=epochs))
        return self._alone[rank]

    # --- the log

    def _is_open(self, push: _Push) -> bool:
        return self._pushes[push.rank].get(push.index) is push

    def _forget(self, push: _Push) -> None:
        del self._pushes[push.rank][push.index]
        for retry in self._leader.sum_window.give(self._bytes_of(push.index)):
            self._leader.effects.post(retry)

    def _encoded(self, push: _Push, outcome: HeaderlessSum | SumFailure | None) -> None:
        if self._is_open(push) and isinstance(outcome, HeaderlessSum):
            push.encoded, first = True, outcome.complete()
            push.shares = not first.more and len(first.payload) <= SMALL_BYTES
            for command in (first, *first.more):
                self._log(push, command)
        elif self._is_open(push) and isinstance(outcome, SumFailure):
            self._leader.count(f"pushes_refused_{outcome.refusal.reason.value.lower()}")
            self._leader.count(f"rejected_model_{self.info.create.model}_rank_{push.rank}")
            self._forget(push)
            if (waiter := self._waiters.get(push.index, {}).pop(push.rank, None)) is not None:
                self._leader.end(waiter.stream, outcome.refusal)
            self.process_pending_frames()
        self._leader.effects.flush()

    def _log(self, push: _Push, command: SumCommand) -> None:
        if self._is_open(push) and push.shares:
            self._queued.setdefault(push.index, deque()).append((push, command))
            self._propose_queued(push.index)
        elif self._is_open(push):
            self._propose([(push, command)])

    def _propose_queued(self, index: int) -> None:
        queued = self._queued.get(index)
        if not queued or index in self._in_flight:
            return
        bytes_max = 0 if len(queued) == 1 or self._leader.lacking(BATCHES) else BATCH_BYTES
        while queued:
            batch = [queued.popleft()]
            size = len(batch[0][1].payload)
            while queued and (size := size + len(queued[0][1].payload)) <= bytes_max:
                batch.append(queued.popleft())
            self._in_flight[index] = batch
            self._propose(batch)

    def _propose(self, batch: list[_Logged]) -> None:
        first, command = batch[0]

        def done(outcome: Outcome) -> None:
            if isinstance(outcome, Refused) and (still_open := [one for one in batch if self._is_open(one[0])]):
                if outcome.busy:
                    self._unlogged += still_open
                else:
                    self._refused(outcome)
            if self._in_flight.get(first.index) is batch:
                del self._in_flight[first.index]
                self._propose_queued(first.index)
            self._leader.effects.flush()

        if len(batch) > 1:
            self._leader.count("push_batches")
            payload = encode_batch([one.payload for _, one in batch])
            command = SumCommand(memoryview(payload), crc32c(payload))
        self._leader.effects.post(self._leader.propose, command.payload, command.crc, done)

    def propose_again(self) -> None:
        waiting, self._unlogged = self._unlogged, []
        for push, command in waiting:
            self._log(push, command)

    # --- results

    def applied(self, result: Updated | Duplicate | Rejected) -> None:
        index = self.info.index_of(result.block)
        if index is None:
            return
        if isinstance(result, Rejected):
            if result.view == self.info.view.number:  # Pushes of earlier views are already dropped.
                self._end_all_after(result)
            return
        self._order.versions[index] = max(self._order.versions[index], result.version)
        if isinstance(result, Duplicate):
            return  # The push was already handled when its first command was applied.
        for version, (rank, step) in enumerate(result.pushes, result.version - len(result.pushes)):
            push = self._pushes.get(rank, {}).get(index)
            if push is not None and push.step <= step:
                self._forget(push)
                if push.base_version is not None:
                    self._leader.step_metrics.applied_late(result.model, rank, max(0, version - push.base_version))
        self._acknowledge(index)

    def _acknowledge(self, index: int, only: int | None = None) -> None:
        """Respond to the ranks that are due, or consider `only` that rank."""
        if not (waiters := self._waiters.get(index)):
            return
        now = self.shard.block_versions[index]
        slowest = min(now.clocks)
        for rank in tuple(waiters) if only is None else (only,):
            if self._is_due(waiters[rank].step, now.clocks[rank], slowest):
                self._respond(index, waiters.pop(rank), now)

    def _is_due(self, step: int, clock: int, slowest: int) -> bool:
        return clock > step and slowest >= clocks.floor(self.info.create.spec, step + 1)

    def _respond(self, index: int, waiter: _Waiter, now: BlockVersion) -> None:
        block, stream, encodings = self.info.block_at(index), waiter.stream, now.encodings

        def reply(encoded: EncodedBlock | None) -> None:
            if stream.state is StreamState.OPEN:
                frame = self._frame(
                    block, waiter.step, now.version, waiter.status, encoded, clocks=now.clocks, crc=now.crc
                )
                self._leader.effects.post(stream.sink.reply, frame)

        def made(encoded: EncodedBlock) -> None:
            reply(encoded)
            self._leader.effects.flush()

        codec = self.info.codec_of(block, stream.hello.weights_codec)
        if not waiter.wants_weights or encodings is None:
            reply(None)
        elif (encoded := encodings.ready(codec)) is not None:
            reply(encoded)
        else:
            self._leader.effects.post(self._leader.run, SUM_THREAD, lambda: encodings.make(codec), made)
