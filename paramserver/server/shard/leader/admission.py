"""Owns the push streams of one model at a group's leader, and admits, delays or rejects each of their runs.

`ModelPushes` has what synchronous models (`aggregation.py`) and asynchronous models (`async_pushes.py`) share. A "view"
records which worker holds each rank. This code runs on the event loop. `leader.py` resets it when leadership changes.

The leader does not guarantee exactly-once updates. If it drops a sum, it computes that sum again, even if the first
command is already in the log. The state machine applies the first command and ignores the second.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from paramserver.common.errors import Reason, Refusal, disk_full
from paramserver.consensus.runtime.interface import Refused
from paramserver.model.spec import Mode
from paramserver.numerics.codecs import Codec
from paramserver.server.features import RUNS
from paramserver.server.shard.leader.gathers import GatherProgress
from paramserver.server.shard.leader.proposer import SUM_THREAD, AggregatorHost
from paramserver.server.shard.leader.responses import PushResponder, view_changed
from paramserver.server.shard.leader.run_sum import RunSum, SumOutcome
from paramserver.server.shard.leader.step_clock import StepClock
from paramserver.server.shard.leader.streams import RankStream, Request, StreamState
from paramserver.server.shard.leader.sum_rules import SumRules, window_bytes
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.server.shard.machine.masks import mask_of
from paramserver.server.shard.machine.results import Rejected, Result
from paramserver.server.shard.machine.state import Shard
from paramserver.wire import previous_release
from paramserver.wire.frames import BlockStatus, Hello, PushKind
from paramserver.wire.runs import Run

NEEDS_CONFIRMED_LEADER = frozenset({Reason.FAR_AHEAD, Reason.OUT_OF_ORDER})
"""A leader that was replaced without noticing has outdated state, and could raise these errors for a valid run. A
leader therefore confirms its leadership before it sends them.
"""


class ModelPushes(PushResponder, ABC):
    """Handles the pushes of one model. A subclass calls `resync` once it is constructed."""

    def __init__(self, shard: Shard, leader: AggregatorHost) -> None:
        super().__init__(shard, leader)
        self.streams: dict[int, RankStream] = {}
        """The newest stream of each rank."""
        self._versions = [0] * self.info.size
        """The version of each block as of the last result that the leader handled, by index."""
        self.gathers = GatherProgress(shard, self.streams, self._versions)
        self._codecs: Counter[Codec] = Counter()
        """The number of open streams that request weights in each codec."""
        self._rules: SumRules | None = None
        self._window_bytes = window_bytes(self.info)
        self._loop_bytes = leader.options.loop_bytes(self.info.create.spec.ranks)
        self._jobs = 0
        """The number of runs that the sum thread has not finished."""
        asynchronous = self.info.create.spec.mode.asynchronous
        self._clock = StepClock(leader.step_metrics.now_s, asynchronous=asynchronous)

    def resync(self) -> None:
        """Drop all sums, and reload the versions and the view from the state machine.

        The state machine may be ahead of the results that `applied` has received.
        """
        self._catch_up(self.shard.info)
        self.drop()

    def _catch_up(self, info: ShardInfo) -> None:
        self.info = info
        for index, block in enumerate(self.shard.block_versions):
            self._versions[index] = max(self._versions[index], block.version)

    @abstractmethod
    def drop(self) -> None:
        """Discard everything that is in progress. The caller is ending the streams."""

    # --- streams -----------------------------------------------------------------------------------------------------

    def join(self, stream: RankStream) -> None:
        """Open an accepted stream, and end any older stream of the same rank."""
        older = self.streams.get(stream.rank)
        self.streams[stream.rank] = stream
        if older is not None:
            self._count_requested_codec(older, -1)
            self._leader.end(older, Refusal(Reason.SUPERSEDED, "a newer stream of this rank was opened"))
        stream.state = StreamState.OPEN
        self.shard.returns_digests |= stream.hello.want_sums
        self._count_requested_codec(stream, 1)
        block, lowest = self.info.block_at(0), min(self._versions)
        self._notify(stream, BlockStatus.STREAM_OPEN, block, lowest, runs=True, **previous_release.STREAM_OPEN)
        self.process_pending(stream)

    def leave(self, stream: RankStream) -> None:
        if self.streams.get(stream.rank) is stream:
            del self.streams[stream.rank]
            self._count_requested_codec(stream, -1)
            self.shard.returns_digests &= bool(self.streams)

    def _count_requested_codec(self, stream: RankStream, change: int) -> None:
        """Update the set of codecs in which the apply thread encodes new weights. `change` is 1 or -1."""
        if stream.hello.want_weights and stream.hello.weights_codec is not Codec.FP32:
            self._codecs[stream.hello.weights_codec] += change
            self.shard.wanted = frozenset(+self._codecs)

    def end_all(self, refusal: Refusal) -> None:
        """Drop all open sums and end every stream with `refusal`."""
        self.drop()
        for stream in tuple(self.streams.values()):
            self._leader.end(stream, refusal)

    # --- runs --------------------------------------------------------------------------------------------------------

    def process_pending(self, stream: RankStream, *, confirmed: bool = False) -> None:
        """Process the stream's pending run, if it has one. The run stays pending if it must still wait."""
        if stream.pending is None or stream.state is not StreamState.OPEN:
            return
        (run, admitted), now_s = stream.pending, self._clock.now_s()
        try:
            if stream.rewinding:
                stream.rewinding = run.blocks[0].kind is not PushKind.REWIND
            elif self._take(stream, run):
                self._clock.admitted(stream, run, now_s)
            else:
                stream.times.delayed_s = stream.times.delayed_s or now_s
                return
        except Refusal as refusal:
            if refusal.reason in NEEDS_CONFIRMED_LEADER and not confirmed:
                self._confirm_leadership(stream, run)
                return
            self._leader.count(f"pushes_refused_{refusal.reason.value.lower()}")
            if refusal.reason is Reason.CONFLICT:
                self.end_all(refusal)  # The ranks disagree, so none of them can finish the step.
            self._leader.end(stream, refusal)
            return
        stream.pending = None
        self._leader.effects.post(admitted)

    def process_all_pending(self) -> None:
        for stream in tuple(self.streams.values()):
            if stream.pending is not None:
                self.process_pending(stream)

    def _take(self, stream: RankStream, run: Run) -> bool:
        """Return True if the run was accepted or answered, and False if it must wait. Raises `Refusal`."""
        rules = self._rules
        if rules is None or rules.info is not self.info or rules.plan != run.plan:
            rules = self._rules = SumRules(self.info, run.plan)
        indexes = rules.check(run, self._leader.lacking)
        if run.blocks[0].kind is PushKind.RELEASE:
            return self._release(stream, run)
        if stream.pieces:
            stream.check_piece(run, is_rows=indexes.start == self.info.create.blocks)
        if run.more:
            stream.add_piece(run)
        elif self._admit(stream, run, indexes, rules):
            stream.pieces = ()
        else:
            return False
        return True

    @abstractmethod
    def _admit(self, stream: RankStream, run: Run, indexes: range, rules: SumRules) -> bool:
        """Like `_take`, for a well-formed run of the blocks at `indexes`. It admits all of them or none."""

    @abstractmethod
    def _release(self, stream: RankStream, run: Run) -> bool:
        """Like `_take`, for a RELEASE."""

    def _request(self, stream: RankStream, run: Run, indexes: range) -> Request:
        """Return the record from which the leader responds to the run. Rows have no weights to return."""
        wanted = []
        for index, block in zip(indexes, run.blocks, strict=True):
            if (block.want_weights or stream.hello.want_weights) and index < self.info.create.blocks:
                wanted.append(index)
        return Request(stream, run.step, tuple(wanted))

    def _send_times(self, stream: RankStream, step: int, times: tuple[float, ...]) -> None:
        if stream.state is StreamState.OPEN:
            self._notify(stream, BlockStatus.TIMES, self.info.block_at(0), step, scalars=times)

    def _sum(self, work: RunSum, done: Callable[[SumOutcome], None], *, joins: bool) -> None:
        """Add a run on the event loop if that costs less than a change of threads, and otherwise on the sum thread.

        A small run also follows earlier runs to that thread, because they may share a sum. `joins` is true if the run
        may complete several sums.
        """
        work.may_join = joins and not self._leader.lacking(RUNS)
        if work.cost <= self._loop_bytes and not self._jobs:
            if (outcome := work()) is not None:
                self._leader.effects.post(done, outcome)
            return
        self._jobs += 1
        self._leader.effects.post(self._leader.run, SUM_THREAD, work, partial(self._summed_on_thread, done))

    def _summed_on_thread(self, done: Callable[[SumOutcome], None], outcome: SumOutcome) -> None:
        self._jobs -= 1
        if outcome is not None:
            done(outcome)
            self._leader.effects.flush()

    def _count_rejection(self, rank: int, refusal: Refusal) -> None:
        self._leader.count(f"pushes_refused_{refusal.reason.value.lower()}")
        self._leader.count(f"rejected_model_{self.info.create.model}_rank_{rank}")

    def _confirm_leadership(self, stream: RankStream, run: Run) -> None:
        """Confirm leadership with the group before rejecting `run`.

        The run does not fit this leader's state. The rank may have made a mistake. It may also have advanced
        correctly under a newer leader, in which case this leader's state is outdated.
        """
        if stream.doubted is run:
            return
        stream.doubted = run

        def answered(leads: bool) -> None:
            if stream.pending is None or stream.pending[0] is not run:
                return
            stream.doubted = None
            if leads:
                self.process_pending(stream, confirmed=True)
            else:
                self._leader.end(stream, self._leader.not_leader())

        self._leader.confirm(answered)

    # --- the log -----------------------------------------------------------------------------------------------------

    @abstractmethod
    def applied(self, results: Sequence[Result]) -> None:
        """Handle the results of an entry with updates of this model, and respond to the ranks that wait for them."""

    @abstractmethod
    def propose_again(self) -> None:
        """Retry the proposals that the log rejected as busy. The leader calls this after entries were applied."""

    @abstractmethod
    def drained(self) -> bool:
        """Return whether every complete sum has been proposed. Incomplete sums are ignored."""

    def awaited(self, *, gathering: bool) -> tuple[int, str, int] | None:
        """Return what the model is waiting for, or None.

        The result is (step, name of the block or gather, bit mask of the late ranks). `gathering` is true if a call to
        this leader is waiting for a gather.
        """
        gathers = self.shard.values.gathered.values() if gathering else ()
        for gather in sorted((one for one in gathers if not one.complete), key=lambda one: one.order):
            if missing := self.gathers.missing_in(gather.position, gather.key, self.info):
                return gather.position, f"gather {gather.key}", missing
        return None

    def _refused(self, outcome: Refused) -> None:
        if outcome.full:
            self._leader.count("pushes_refused_disk_full")
        self.end_all(disk_full(self._leader.group) if outcome.full else self._leader.not_leader())

    def _end_all_after(self, result: Rejected) -> None:
        self._leader.count("updates_refused")
        if (number := self.shard.info.view.number) != result.view:
            self.end_all(view_changed(number))
        else:
            self._leader.alarm(f"the state machine rejected this leader's command: {result.message}")
            self.end_all(Refusal(Reason.INTERNAL, result.message))

    # --- views and holds ---------------------------------------------------------------------------------------------

    def changed(self) -> None:
        """Handle the opening of the shard or a new view (S8 views). Streams stay open if their lease is unchanged."""
        info, epochs = self.shard.info, self.info.view.lease_epochs
        changed = mask_of(rank for rank, epoch in enumerate(info.view.lease_epochs) if epoch != epochs[rank])
        staying = mask_of(rank for rank, one in self.streams.items() if outlives_views(one.hello, info)) & ~changed
        if not self._carry_over(info, changed, staying):
            self._start_over(info, staying)
        for stream in [one for rank, one in self.streams.items() if not staying >> rank & 1]:
            self._leader.end(stream, view_changed(info.view.number))

    def _carry_over(self, info: ShardInfo, changed: int, staying: int) -> bool:
        """Take the work in progress into the view of `info` and return True, if it remains valid there.

        The bit masks have the ranks whose lease has changed, and those whose stream stays open.
        """
        return False

    def _start_over(self, info: ShardInfo, staying: int) -> None:
        """Drop all sums, and ask the ranks in the bit mask `staying` to resend the runs that were dropped."""
        lost = self._enter_view(info)
        for rank, stream in self.streams.items():
            if stream in lost and staying >> rank & 1:
                self._leader.count("streams_rewound")
                stream.expect_rewind()
                self._notify(stream, BlockStatus.RESEND, info.block_at(0), 0)
        self._leader.effects.post(self.process_all_pending)

    @abstractmethod
    def _enter_view(self, info: ShardInfo) -> set[RankStream]:
        """Drop the contributions of the old view, and return the streams that must resend them."""

    def steps_changed(self) -> None:
        """Handle the start or end of a hold: propose the sums that it blocked, and retry the pending runs."""
        self.info = replace(self.info, steps=self.shard.info.steps)
        if self._leader.accepts_gradients:  # Otherwise, the leader calls this method again when it accepts them.
            self._resume()

    def _resume(self) -> None:
        self.process_all_pending()


def outlives_views(hello: Hello, info: ShardInfo) -> bool:
    """Return whether the stream can stay open when the view changes, provided that its rank keeps the same lease.

    This is never true for a model that trains in rounds (`Mode.ROUNDS`). Each of
    its training rounds has its own list of members (E2 roster-first).
    """
    return hello.resends and info.create.spec.mode is not Mode.ROUNDS
