"""Defines the engines that push and pull one process's share of a model, when several processes form one rank.

An engine is the client object that sends a rank's steps to the servers. Each engine here works like an ordinary engine,
but sees only the blocks in this process's share. It also cannot claim the rank or renew the rank's lease, because the
group's first process holds that lease. `SharedRank` passes the lease to the engine, and checks whether a server has
rejected it.

All code in this module runs on the client's event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from paramserver.errors import FailedPrecondition
from paramserver.model.layout import Layout
from paramserver.model.plan import StepPlan
from paramserver.model.spec import Mode
from paramserver.numerics.norms import NO_NORM
from paramserver.numerics.types import GradientCodec
from paramserver.wire.frames import BlockFrame, BlockStatus
from paramserver.worker.adapters.shares.share import Share
from paramserver.worker.cluster.rank_lease import RankLease
from paramserver.worker.pull.puller import PulledBlock
from paramserver.worker.push.asynchronous import AsyncEngine
from paramserver.worker.push.control import ANY_VIEW, StepControl
from paramserver.worker.push.engine import Engine
from paramserver.worker.push.error_feedback import ErrorFeedback
from paramserver.worker.push.rounds import MemberEngine
from paramserver.worker.push.stream import GroupPusher


class BorrowedLease(RankLease):
    """A copy of the first process's lease. Only the first process renews or releases the lease."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._terms = -1, 0
        self._updated = asyncio.Event()
        self.rejected = False
        """Whether a server has rejected this lease, so that the first process must claim the rank again."""

    @property
    def lease_epoch(self) -> int:
        return self._terms[1]

    def update(self, rank: int, lease_epoch: int, view: int, step: int) -> None:
        self.learn_view(view)
        before, self._terms = self._terms, (rank, lease_epoch)
        if before != self._terms:
            self.rank, self.step, self.rejected = rank, step, False
            self._updated.set()
            self._updated = asyncio.Event()
            self._changed()

    async def reclaim(self, lease_epoch: int) -> None:
        if lease_epoch == self.lease_epoch:
            self.rejected = True
            await self._updated.wait()


class ShareEngine(Engine):
    """The engine for one share in synchronous training, and the base class for the other modes."""

    def borrow(self, share: Share, step: int, resumed_step: int | None) -> BorrowedLease:
        """Create a borrowed lease and start pushing under it. This replaces `claim` and `join`.

        The caller must call `update` on the returned lease immediately.
        """
        self._share, self.step, self.reader.seen, self._resumed_step = share, step, step, resumed_step
        if isinstance(self.codec, GradientCodec):
            self._feedback = ErrorFeedback(self.layout, self.codec, share.addressed(share.new()))
        lease = BorrowedLease(self._catalogue, self.model, 0, changed=self._lease_changed, lost=self._fail)
        self._lease = lease
        for shard in self.model.shards if self.model.spec.mode is not Mode.ROUNDS else ():
            pusher = GroupPusher(shard.group, network=self._network, routes=self._routes, owner=self)
            self._pushers[shard.group] = pusher
            pusher.start()
        return lease

    async def _describe_again(self) -> bool:
        described = await self._catalogue.describe_again(self.model)
        if not set(self.model.shards) <= set(described.shards) or described.generation != self.model.generation:
            raise FailedPrecondition("the model's blocks have moved to other data groups", "open the model again")
        before, self.reader.model = self.model, replace(described, shards=self.model.shards)
        return described.placement_epoch != before.placement_epoch


class AsyncShareEngine(ShareEngine, AsyncEngine):
    """The engine for one share in asynchronous training."""

    def _note(self, got: dict[int, PulledBlock], *, with_weights: bool) -> None:
        super()._note(got, with_weights=with_weights)
        if got.keys() >= self._share.blocks.keys():
            self.reader.seen = max(self.reader.seen, min(got.values()).version)


class MemberShareEngine(ShareEngine, MemberEngine):
    """The engine for one share of a model that is trained in rounds."""

    def __init__(self, *given: Any, **options: Any) -> None:
        super().__init__(*given, **options)
        self._changed = asyncio.Event()

    def _lease_changed(self) -> None:
        self._changed.set()


def engine_for(mode: Mode) -> type[ShareEngine]:
    return MemberShareEngine if mode is Mode.ROUNDS else AsyncShareEngine if mode.asynchronous else ShareEngine


class SharedControl(StepControl):
    """Controls a clipped step whose blocks are divided among several processes.

    Clipping needs the norm of the summed gradient over all blocks (S16 one-norm), but each process receives only the
    norms of its own blocks from the servers. The processes therefore exchange these norms through `report` and `merge`.
    `merge` treats a norm from another process as if a server had sent it.
    """

    def __init__(self, layout: Layout, plan: StepPlan, blocks: int, wake: Callable[[], None]) -> None:
        """Create the control for one step.

        Args:
            blocks: The number of blocks in this process's share.
            wake: Called when this process has the norms of its own blocks, and needs those of the other processes.
        """
        super().__init__(layout, plan)
        self._own_blocks, self._wake = blocks, wake
        self._own_view, self._own_summed = 0, set[int]()
        self._unreported: list[tuple[int, int, float, tuple[float, ...]]] = []
        self._applied_norm: float | None = None

    @property
    def needs_others(self) -> bool:
        released = self.release is not None and self.release[0] in (ANY_VIEW, self._view)
        return (
            self._clips and not released and (self._own_view, len(self._own_summed)) == (self._view, self._own_blocks)
        )

    def summed(self, frame: BlockFrame) -> None:
        super().summed(frame)
        self._unreported.append((frame.block, frame.view, frame.norm, frame.scalars))
        if frame.view > self._own_view:
            self._own_view, self._own_summed = frame.view, set()
        if frame.view == self._own_view:
            self._own_summed.add(frame.block)
        if self.needs_others:
            self._wake()

    def applied(self, frame: BlockFrame) -> None:
        super().applied(frame)
        self._applied_norm = self.norm

    def report(self) -> list[Any]:
        sums, self._unreported = self._unreported, []
        return [sums, self._applied_norm]

    def merge(self, report: list[Any]) -> None:
        sums, applied_norm = report
        for block, view, norm, scalars in sums:
            fields = {"block": block, "view": view, "norm": norm, "scalars": scalars}
            super().summed(BlockFrame(step=0, version=0, status=BlockStatus.SUMMED, **fields))
        if applied_norm is not None:
            self.norm = self.norm if applied_norm == NO_NORM else applied_norm
            self._applied = True
            self._decide()
