"""Defines the engines that push and pull one process's share of a model, when several processes form one rank.

An engine is the client object that sends a rank's steps to the servers. Each engine here works like an ordinary engine,
but sees only the blocks in this process's share. It also cannot claim the rank or renew the rank's lease, because the
group's first process holds that lease. `SharedRank` passes the lease to the engine, and checks whether a server has
rejected it.

The code in this module runs on the client's event loop, except that any thread may report a reply to a control.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from paramserver.model.layout import Layout
from paramserver.model.plan import StepPlan
from paramserver.model.spec import Mode
from paramserver.numerics.norms import NO_NORM
from paramserver.numerics.types import GradientCodec
from paramserver.worker.adapters.shares.share import Share
from paramserver.worker.cluster.rank_lease import RankLease
from paramserver.worker.pull.puller import PulledBlock
from paramserver.worker.push.asynchronous import AsyncEngine
from paramserver.worker.push.control import ANY_VIEW, StepControl
from paramserver.worker.push.engine import Engine
from paramserver.worker.push.error_feedback import ErrorFeedback
from paramserver.worker.push.rounds import MemberEngine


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
        self._share, self.step, self.reader.seen, self.streams.resumed_step = share, step, step, resumed_step
        if isinstance(self.codec, GradientCodec):
            self._feedback = ErrorFeedback(self.layout, self.codec, share.addressed(share.new()))
        lease = BorrowedLease(self._catalogue, self.model, 0, changed=self._lease_changed, lost=self.fail)
        self._hold(lease)
        if self.model.spec.mode is not Mode.ROUNDS:
            self.streams.open(lease)
        return lease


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

    def __init__(self, layout: Layout, plan: StepPlan, blocks: int, wake: Callable[[], object]) -> None:
        """Create the control for one step.

        Args:
            blocks: The number of blocks in this process's share.
            wake: Called on any thread when this process has the norms of its own blocks, and needs the other norms.
        """
        super().__init__(layout, plan)
        self._own_blocks, self._wake = blocks, wake
        self._own_view, self._own_summed = 0, set[int]()
        self._unreported: list[tuple[int, int, float, Sequence[float]]] = []

    @property
    def needs_others(self) -> bool:
        released = self.release is not None and self.release[0] in (ANY_VIEW, self._view)
        return (
            self._clips and not released and (self._own_view, len(self._own_summed)) == (self._view, self._own_blocks)
        )

    def summed(self, block: int, view: int, norm: float, squares: Sequence[float] = ()) -> None:
        with self._lock:
            super().summed(block, view, norm, squares)
            self._unreported.append((block, view, norm, squares))
            if view > self._own_view:
                self._own_view, self._own_summed = view, set()
            if view == self._own_view:
                self._own_summed.add(block)
            if self.needs_others:
                self._wake()

    def report(self) -> list[Any]:
        with self._lock:
            sums, self._unreported = self._unreported, []
        return [sums, self.norm if self._applied else None]

    def merge(self, report: list[Any]) -> None:
        sums, applied_norm = report
        for summed in sums:
            super().summed(*summed)
        if applied_norm is not None:
            if applied_norm != NO_NORM:
                self.norm = applied_norm
            self._applied = True
        self.decide()
