"""Keeps one rank's push streams open, one per Raft group, and resolves the reasons for which leaders reject them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from paramserver.common.errors import Reason, Refusal
from paramserver.errors import FailedPrecondition, ParameterServerError
from paramserver.numerics.codecs import Codec
from paramserver.wire.frames import Hello
from paramserver.worker.cluster.rank_lease import RankLease
from paramserver.worker.concurrency.tasks import all_of
from paramserver.worker.push.pusher import GroupPusher
from paramserver.worker.push.step_in_flight import StepInFlight
from paramserver.worker.reader import Reader
from paramserver.worker.transport.push_lane import receive_here
from paramserver.worker.transport.refusals import to_error

HERE_S_MAX = 0.25
"""How long a waiting thread receives the replies itself. Only then does it notice a timeout or another error."""


class RankStreams:
    """The `Owner` of a rank's pushers. Any thread may call `submit`, `wake` and `receive_here`.

    `acknowledged` is called at least once after each group has acknowledged its blocks, on any thread. `failed` is
    called on the event loop.
    """

    _lease: RankLease

    def __init__(
        self,
        reader: Reader,
        acknowledged: Callable[[], None],
        failed: Callable[[ParameterServerError], None],
        *,
        wants_sums: bool,
    ) -> None:
        self._reader, self.acknowledged, self._failed, self._wants_sums = reader, acknowledged, failed, wants_sums
        self.pushers: dict[int, GroupPusher] = {}
        self.weights_codec = reader.weights_codec
        """The encoding of the weights in replies."""
        self._selects = False
        self.resumed_step: int | None = None
        """The step at which a restarted rank resumed."""
        self.outdated: Callable[[], None] | None = None
        """If set, it is called in place of learning a new view or claiming the rank again."""

    def open(self, lease: RankLease) -> None:
        self._lease, reader = lease, self._reader
        self.pushers = {
            shard.group: GroupPusher(shard.group, network=reader.network, routes=reader.routes, owner=self)
            for shard in reader.model.shards
        }
        for pusher in self.pushers.values():
            pusher.start()

    def reopen(self) -> None:
        for pusher in self.pushers.values():
            pusher.reopen()

    def select(self, codec: Codec) -> None:
        """Receive only the blocks that each step requests, encoded in `codec`."""
        changes_hello = {codec, self.weights_codec} != {Codec.FP32}
        self.weights_codec, self._selects = codec, True
        if changes_hello:
            self.reopen()

    async def close(self) -> None:
        await all_of(pusher.close() for pusher in self.pushers.values())
        self.pushers = {}

    @property
    def are_answering(self) -> bool:
        """Whether all leaders have accepted their streams."""
        return all(pusher.answering is not None for pusher in self.pushers.values())

    # --- a step

    def submit(self, flight: StepInFlight, *, here: bool = False) -> None:
        """Send a step's blocks. With `here`, this thread sends what it can without waiting."""
        for group, pusher in self.pushers.items():
            pusher.submit(flight.shards[group], here=here)

    def wake(self) -> None:
        """Send what has become ready."""
        for pusher in self.pushers.values():
            pusher.wake()

    def receive_here(self, flight: StepInFlight, timeout_s: float) -> None:
        """Receive the step's replies on this thread, as far as they arrive on data connections."""
        awaited = []
        for group, pusher in self.pushers.items():
            stream, shard = pusher.stream, flight.shards[group]
            if stream is not None and stream.lane is not None and not shard.is_dropped:
                awaited.append((stream.lane, shard.unacknowledged))
        receive_here(awaited, min(timeout_s, HERE_S_MAX))

    # --- the `Owner` protocol of pusher.py

    def hello(self, group: int) -> Hello:
        model, lease = self._reader.model, self._lease
        return Hello(
            cluster=self._reader.cluster.identity,
            group=group,
            model=model.model,
            generation=model.generation,
            placement_epoch=model.placement_epoch,
            view=lease.view,
            rank=lease.rank,
            lease_epoch=lease.lease_epoch,
            # This flag only lets the servers encode the weights in advance. Whether they send the weights is decided by
            # each block of a run.
            want_weights=self.weights_codec is not Codec.FP32 and not self._selects and not self._wants_sums,
            weights_codec=self.weights_codec,
            want_sums=self._wants_sums,
            resumed_step=self.resumed_step,
            resends=True,
        )

    def failed(self, group: int, error: ParameterServerError) -> None:
        self._failed(error)

    async def resolve(self, hello: Hello, refusal: Refusal) -> bool:
        lease = self._lease
        match refusal.reason:
            case Reason.VIEW_CHANGED | Reason.STALE_LEASE | Reason.RANK_TAKEN if self.outdated is not None:
                self.outdated()
            case Reason.VIEW_CHANGED:
                lease.learn_view(refusal.view)
                # The lease may already know the new view from another group. So compare with the view that this stream
                # sent, instead of using the result of `learn_view`.
                return lease.view > hello.view
            case Reason.STALE_LEASE | Reason.RANK_TAKEN:
                await lease.reclaim(hello.lease_epoch)
                return lease.lease_epoch > hello.lease_epoch
            case Reason.STALE_EPOCH:
                return await self._describe_again()
            case Reason.NOT_FOUND if refusal.field != "hello.model":
                raise to_error(refusal)
            case Reason.NOT_FOUND:
                await self._reader.catalogue.check_exists(self._reader.model)
        return False

    async def _describe_again(self) -> bool:
        """Reload the model's description after a server rejected its placement epoch. Return whether it changed."""
        before = self._reader.model
        described = await self._reader.catalogue.describe_again(before)
        # If several processes form the rank, each knows only its own shards.
        if not set(before.shards) <= set(described.shards) or described.generation != before.generation:
            raise FailedPrecondition("the placement of the model's blocks has changed", "open the model again")
        self._reader.model = replace(described, shards=before.shards)
        return described.placement_epoch != before.placement_epoch
