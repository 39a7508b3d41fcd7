"""Opens and ends the streams of a group's leader, and routes each run to its model's `ModelPushes`.

A stream's first frame (`Hello`) names its model, view, rank and lease, so these are checked once per stream.

A stream stays open across views while its lease is unchanged (S8). If each claim of a rank ended all streams, starting
n workers would cost about n * n / 2 connections and gradients.
"""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.server.shard.leader.admission import ModelPushes, outlives_views
from paramserver.server.shard.leader.initialization import Initialization, already_open, stream_open
from paramserver.server.shard.leader.proposer import AggregatorHost
from paramserver.server.shard.leader.responses import view_changed
from paramserver.server.shard.leader.streams import InitialStream, RankStream, Sink, Stream, StreamState
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.server.shard.reads.blocks import not_open, stale_epoch, unknown_model
from paramserver.wire.frames import Hello


class StreamRegistry:
    """Owns the parked streams and the streams of initial values. An open push stream belongs to its aggregator."""

    def __init__(self, leader: AggregatorHost, aggregators: Mapping[int, ModelPushes]) -> None:
        self._leader = leader
        self._aggregators = aggregators
        self._parked: dict[RankStream, None] = {}
        self.initial: dict[InitialStream, Initialization] = {}

    def new_push(self, hello: Hello, sink: Sink) -> RankStream:
        open_streams = sum(len(aggregator.streams) for aggregator in self._aggregators.values())
        if open_streams + len(self._parked) >= self._leader.options.streams_max:
            raise self._busy(f"{self._leader.options.streams_max} streams are open already")
        return RankStream(self, hello, sink)

    def open_or_park(self, stream: RankStream) -> None:
        if self._can_open(stream.hello):
            self._aggregators[stream.hello.model].join(stream)
        else:
            self.park(stream)

    def park(self, stream: RankStream) -> None:
        self._leader.count("streams_parked")
        self._parked[stream] = None

    def open_parked(self) -> None:
        for stream in tuple(self._parked):
            try:
                ripe = self._can_open(stream.hello)
            except Refusal as refusal:
                self.end(stream, refusal)
                continue
            if ripe:
                del self._parked[stream]
                self._aggregators[stream.hello.model].join(stream)

    def open_initialization(self, hello: Hello, sink: Sink) -> InitialStream:
        info = self._info(hello)
        if info.is_open:
            raise already_open(hello.model)
        if not hello.initialization_epoch:
            raise invalid("hello.initialization_epoch", "the epoch of the init lease", 0)
        if len(self.initial) >= self._leader.options.streams_max:
            raise self._busy(f"{self._leader.options.streams_max} streams are open already")
        stream = InitialStream(self, hello, sink)
        stream.state = StreamState.OPEN
        shard, leader = self._aggregators[hello.model].shard, self._leader
        limit = leader.options.initial_blocks_in_flight
        self.initial[stream] = Initialization(stream, shard, leader, in_flight_max=limit, lacking=leader.lacking)
        self._leader.effects.post(sink.reply, stream_open(info, self._leader.term))
        self._leader.effects.flush()
        return stream

    def offered(self, stream: Stream) -> None:
        if stream.state is StreamState.ENDED:
            self._drop_pending(stream)
        elif stream.state is StreamState.OPEN:
            if isinstance(stream, InitialStream):
                self.initial[stream].process_pending()
            elif isinstance(stream, RankStream):
                self._aggregators[stream.hello.model].process_pending(stream)
        self._leader.effects.flush()

    def closed(self, stream: Stream) -> None:
        if stream.state is not StreamState.ENDED:
            self._remove(stream)
        self._leader.effects.flush()

    def end(self, stream: Stream, refusal: Refusal) -> None:
        if stream.state is StreamState.ENDED:
            return
        self._remove(stream)
        self._leader.effects.post(stream.sink.end, refusal)

    def end_parked_and_initial(self, refusal: Refusal, model: int | None = None) -> None:
        for stream in (*self._parked, *self.initial):
            if model in (None, stream.hello.model):
                self.end(stream, refusal)

    def _can_open(self, hello: Hello) -> bool:
        """Return True if the stream can open now, and False if its view has not arrived yet. Raises `Refusal`."""
        info = self._info(hello)
        ranks = info.create.spec.ranks
        if hello.rank >= ranks:
            raise invalid("hello.rank", f"0 to {ranks - 1}", hello.rank)
        if not info.is_open:
            raise not_open(hello.model)
        view = info.view
        if hello.view > view.number:
            return False
        held = view.lease_epochs[hello.rank]
        if hello.lease_epoch != held or held == 0:
            if hello.view < view.number and hello.lease_epoch > held:
                raise view_changed(view.number)
            raise Refusal(
                Reason.STALE_LEASE,
                f"rank {hello.rank} is held under lease epoch {held}, not {hello.lease_epoch}",
                field="hello.lease_epoch",
                expected=str(held),
                received=str(hello.lease_epoch),
                hint="claim the rank again",
                view=view.number,
                epoch=held,
                rank=hello.rank,
            )
        if hello.view < view.number and not outlives_views(hello, info):
            raise view_changed(view.number)
        return True

    def _info(self, hello: Hello) -> ShardInfo:
        aggregator = self._aggregators.get(hello.model)
        if aggregator is None or aggregator.info.create.generation != hello.generation:
            raise unknown_model(self._leader.group, hello.model, hello.generation, field="hello.model")
        current = aggregator.info.create.placement_epoch
        if hello.placement_epoch != current:
            raise stale_epoch(current, hello.placement_epoch)
        return aggregator.info

    def _busy(self, message: str) -> Refusal:
        return Refusal(Reason.BUSY, message, retry_after_ms=self._leader.options.retry_after_ms)

    def _remove(self, stream: Stream) -> None:
        stream.state = StreamState.ENDED
        if isinstance(stream, InitialStream):
            self.initial.pop(stream, None)
        elif isinstance(stream, RankStream):
            self._parked.pop(stream, None)
            if stream.hello.model in self._aggregators:
                self._aggregators[stream.hello.model].leave(stream)
        self._drop_pending(stream)

    def _drop_pending(self, stream: Stream) -> None:
        if stream.pending is not None:
            _, admitted = stream.pending
            stream.pending = None
            self._leader.effects.post(admitted)
