"""The engine for asynchronous training (ASP and SSP).

A rank's clock is the number of pushes that the rank has made. Each block records how many pushes of each rank have been
applied to it. The handle's `step` is the clock of its rank, and is independent of the blocks' versions.

Steps are sent and retried as in synchronous training, with two differences. First, a crash can leave a push applied to
only some blocks. The restarted rank therefore resumes at the lowest clock that any block has recorded for it (Y2
half-a-push).

Second, a rank reads the newest weights that contain its own pushes. In SSP, those weights must also contain enough
pushes of the other ranks (Y3 bounded-staleness). With staleness 3, for example, the weights for step 10 contain at
least 7 pushes of every rank.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

from paramserver.common.listing import listed
from paramserver.errors import ParameterServerError, ProtocolError, StepPassed
from paramserver.model import clocks
from paramserver.model.spec import Mode
from paramserver.numerics.norms import SKIPPED
from paramserver.numerics.tables.keys import Hashes
from paramserver.wire.frames import BUNDLE_BLOCKS_MAX, BUNDLE_BYTES_MAX, BlockFrame, BlockStatus, PushFrame, PushKind
from paramserver.worker.cluster.rank_lease import RankLease
from paramserver.worker.pull.puller import PulledBlock, PullTarget
from paramserver.worker.pull.recent import Arrived, mark
from paramserver.worker.push.control import StepControl
from paramserver.worker.push.diagnostics import ABSENT_HINT
from paramserver.worker.push.direct import TIMEOUT_S_MIN, DirectPusher, DirectTask
from paramserver.worker.push.engine import Engine
from paramserver.worker.push.flight import StepInFlight, Submitted
from paramserver.worker.push.group_step import GroupStep, ranges
from paramserver.worker.push.row_step import RowStep
from paramserver.worker.push.stream import GroupPusher
from paramserver.worker.tables.applied_rows import AppliedRows
from paramserver.worker.tables.gradient import Payloads, RowGradient
from paramserver.worker.tables.lookup import LookupResult
from paramserver.worker.transport.retry import TIMEOUT_S_MAX, Budget
from paramserver.worker.types.consistency import ANY, Consistency


class AsyncGroupStep(GroupStep):
    """One Raft group's blocks of an asynchronous step.

    `base_version` is the version of block 0 when the rank last read it. `seen` stores the version and clocks from each
    block's acknowledgement.
    """

    def __init__(self, *, rank: int, base_version: int | None, **step: Any) -> None:
        super().__init__(**step)
        self._rank = rank
        self._base_version = base_version
        self.seen: dict[int, PulledBlock] = {}

    def next_frame(self) -> PushFrame | None:
        frame = super().next_frame()
        if frame is not None and not frame.block:
            frame.base_version = self._base_version
        return frame

    def _check_version(self, frame: BlockFrame) -> None:
        acknowledges = frame.status in (BlockStatus.APPLIED, BlockStatus.DUPLICATE)
        if not acknowledges or len(frame.clocks) != self._layout.spec.ranks or frame.clocks[self._rank] <= self.step:
            raise ProtocolError(f"a server responded to step {self.step} with {frame.status.name} at {frame.clocks}")
        if frame.clocks[self._rank] > self.step + 1:
            raise StepPassed(
                f"block {frame.block} has {frame.clocks[self._rank]} steps of rank {self._rank}, but this process "
                f"pushed step {self.step}",
                "check that no other process uses this rank, then restart this worker to resume at the rank's step",
            )
        if frame.block in self._unacknowledged:
            self.seen[frame.block] = PulledBlock(frame.version, clocks=frame.clocks)


class AsyncRowStep(AsyncGroupStep, RowStep):
    """An `AsyncGroupStep` for a model with embedding tables."""


class AsyncEngine(Engine):
    _base_version: int | None = None
    _applied_rows: AppliedRows | None = None
    _direct: DirectPusher | None = None
    """The pusher of a model that one group stores."""

    def _new_pusher(self, group: int) -> GroupPusher:
        if len(self.model.shards) > 1:
            return super()._new_pusher(group)
        self._direct = DirectPusher(group, network=self._network, routes=self._routes, owner=self)
        return self._direct

    async def _first_step(self, lease: RankLease) -> tuple[int, bool]:
        """Return this rank's clock, and whether some blocks or rows are ahead of it.

        The clock cannot change during the read, because claiming the rank made all groups reject the rank's old
        process.
        """
        self._note(states := await self.reader.block_states(), with_weights=False)
        step = self._clocks[lease.rank]
        if self.model.parts:
            self._applied_rows = await AppliedRows.read(self.values, lease.rank, step)
        return step, self._applied_rows is not None or any(one.clocks[lease.rank] > step for one in states.values())

    def row_payloads(self, step: int, rows: RowGradient) -> list[Payloads]:
        """Omit the rows that had this push when the model was saved (Y2 half-a-push)."""
        if self._applied_rows is not None and self._applied_rows.step == step:
            rows = self._applied_rows.omit(rows, self.model.spec.tables)
        return super().row_payloads(step, rows)

    @property
    def can_hold(self) -> bool:
        return False

    def _group_step(self, number: int, **step: Any) -> GroupStep:
        step |= {"rank": self._held().rank, "base_version": self._base_version}
        part = AsyncRowStep(number=number, **step) if self.model.parts else AsyncGroupStep(**step)
        control: StepControl = step["control"]
        part.fits_bundle = self._fits_bundle(number, control)
        # With several groups, the position must be durable before any of them applies the push.
        if part.fits_bundle and control.position is not None and len(self.model.shards) == 1:
            part.position = self.positions.record(part.step, control.position).value
            part.store_position = partial(self.positions.store, part.step)
        return part

    def _fits_bundle(self, number: int, control: StepControl) -> bool:
        """Return whether the step is complete, and its share for the shard at `number` fits into one log entry."""
        if control.rows is None or (control.position is not None and not self.positions.fits_bundle(control.position)):
            return False
        rows = control.rows[number] if control.rows else ()
        return len(rows) <= 1 and (len(rows[0][0]) if rows else 0) <= self._room_for_rows[number]

    @cached_property
    def _room_for_rows(self) -> list[int]:
        """The bytes that each shard's dense blocks leave in a bundle. It is negative if they do not fit."""
        return [
            BUNDLE_BYTES_MAX - 4 * self.layout.elements_in(shard.numbers) if shard.count < BUNDLE_BLOCKS_MAX else -1
            for shard in self.model.shards
        ]

    # --- steps that bypass the event loop

    def pushes_directly(self, control: StepControl, budget: Budget) -> bool:
        """Return whether to pass this step to `begin_directly`. Any thread may call this."""
        ready = self._direct is not None and self._direct.is_ready and self._failure is None
        return ready and budget.timeout_s >= TIMEOUT_S_MIN and self._fits_bundle(0, control)

    def begin_directly(self, step: Submitted, task: DirectTask[Any]) -> None:
        """Like `begin`, on the script's thread. `task` completes with the step (see `direct.py`)."""
        pusher = self._direct
        assert pusher is not None
        flight = self._new_flight(pusher.new_outcome(), *step)
        task.flight, task.end_step = flight, self._finish
        pusher.send(flight.parts[pusher.group], task, partial(self._enter, flight))

    def _fail_flight(self, error: ParameterServerError) -> None:
        if self._direct is not None:
            self._direct.adopt()
        super()._fail_flight(error)

    # --- the end of a step

    async def _fetch(self, flight: StepInFlight, missing: Collection[int] | None) -> None:
        try:
            if flight.tensors is not None:
                got = await self.reader.puller.pull(
                    self._want(flight.step + 1, self.reader.seen), flight.tensors.flat, missing
                )
                self._finish(flight, got)
        except ParameterServerError as error:
            self._fail(error)

    def _finish(self, flight: StepInFlight, pulled: dict[int, PulledBlock] | None = None) -> None:
        got: dict[int, PulledBlock] = {}
        for part in flight.parts.values():
            assert isinstance(part, AsyncGroupStep)
            got |= part.seen
        got |= pulled or {}
        self._note(got, with_weights=flight.tensors is not None)
        self.step, flight.version = flight.step + 1, min(got.values()).version
        self.norm = SKIPPED if part.kind is PushKind.SKIP else flight.control.norm
        if flight.tensors is not None:
            mark(flight.tensors, {block: one for block, one in got.items() if block < self.layout.blocks} or got)
        self._complete(flight)

    def _note(self, got: dict[int, PulledBlock], *, with_weights: bool) -> None:
        seen = [one.clocks for one in got.values()]
        self._clocks = seen[0] if seen and seen.count(seen[0]) == len(seen) else clocks.lowest(seen)
        self.reader.note_seen(got)
        for block, one in got.items() if with_weights else ():
            self.reader.puller.floors.note(block, one.version)
        if with_weights and 0 in got:
            self._base_version = got[0].version

    # --- pulling

    def _want(self, step: int, min_version: int = 0, consistency: Consistency = ANY) -> PullTarget:
        """Describe the weights that this rank needs in order to compute `step`."""
        wanted = [clocks.floor(self.model.spec, step)] * self.model.spec.ranks
        wanted[self._held().rank] = step
        return PullTarget(None, min_version, consistency, min_clocks=tuple(wanted))

    async def read_rows(self, hashes: Sequence[Hashes], want: PullTarget | None) -> LookupResult:
        self.check()
        flight, found = self._flight, None
        if want is None and flight is not None and self.in_flight and flight.control.rows is not None:
            # The servers hold the lookup until they have applied the push, so both take one round trip.
            found = await self.reader.rows.read_ahead(
                hashes, self._want(flight.step + 1), partial(self._pushed, flight)
            )
        return self.note_rows(found or await self.reader.rows.read(hashes, self.rows_target(want)))

    async def _pushed(self, flight: StepInFlight) -> None:
        await asyncio.wait([flight.done])
        self.check()

    def rows_target(self, want: PullTarget | None) -> PullTarget:
        if want is None:
            return self._want(self.step)
        self.reader.check_version(want.version)
        return self._want(self.step, want.min_version, want.consistency)

    def note_rows(self, found: LookupResult) -> LookupResult:
        if not self.layout.blocks:
            self._base_version = found.version
        return found

    async def pull_after(self, flight: StepInFlight, tensors: Arrived) -> None:
        await self.pull(tensors)

    async def pull(
        self,
        tensors: Arrived,
        *,
        version: int | None = None,
        min_version: int | None = None,
        consistency: Consistency = ANY,
        if_newer_than: int | None = None,
        blocks: Collection[int] | None = None,
    ) -> Arrived | None:
        """Pull the current state of each block, with the pushes that this rank's next step needs."""
        self.check()
        self.reader.check_version(version)
        if self._flight is not None and self.in_flight and self._flight.control.rows is not None:
            await self.wait(Budget(TIMEOUT_S_MAX, "push"))  # The pull's own timeout ends this wait.
        want = replace(self._want(self.step, min_version or 0, consistency), newer_than=if_newer_than)
        if (got := await self.reader.pull_current(tensors, want, blocks)) is None:
            return None
        self._note(got, with_weights=True)
        return tensors

    # --- diagnostics

    def why(self) -> str:
        return "; ".join(part for part in (super().why(), self._stragglers()) if part)

    def _why_incomplete(self, flight: StepInFlight, waiting: list[int]) -> list[str]:
        return [f"step {flight.step} is not acknowledged in block{'s' * (len(waiting) > 1)} {ranges(waiting)}"]

    async def _stragglers_now(self) -> Collection[int]:
        if (least := clocks.floor(self.model.spec, self.step + self.in_flight)) <= 0:
            return ()
        now = clocks.lowest(one.clocks for one in (await self.reader.block_states()).values())
        return [rank for rank, clock in enumerate(now) if clock < least and rank != self.rank]

    def _stragglers(self) -> str:
        spec = self.model.spec
        least = clocks.floor(spec, self.step + self.in_flight)
        slow = [rank for rank, clock in enumerate(self._clocks) if clock < least and rank != self.rank]
        if spec.mode is not Mode.SSP or self.rank is None or not slow:
            return ""
        return (
            f"staleness {spec.staleness} needs {least} step{'s' * (least > 1)} of every rank, and "
            f"rank{'s' * (len(slow) > 1)} {listed(slow, ', ')} had fewer when last seen ({ABSENT_HINT})"
        )
