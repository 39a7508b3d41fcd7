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

from collections.abc import Collection, Coroutine, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar, cast

from paramserver.common.listing import listed
from paramserver.errors import ProtocolError, StepPassed
from paramserver.model import clocks
from paramserver.model.spec import Mode
from paramserver.numerics.norms import SKIPPED
from paramserver.numerics.tables.keys import Hashes
from paramserver.wire.frames import PushKind
from paramserver.wire.previous_release import BUNDLE_BLOCKS_MAX, BUNDLE_BYTES_MAX
from paramserver.wire.runs import Reply
from paramserver.worker.cluster.awaited_ranks import Stragglers
from paramserver.worker.cluster.rank_lease import RankLease
from paramserver.worker.pull.destination import Target
from paramserver.worker.pull.puller import PulledBlock, PullTarget
from paramserver.worker.pull.recent import mark
from paramserver.worker.push.arrivals import Arrivals
from paramserver.worker.push.contributions import Contributions
from paramserver.worker.push.control import StepControl
from paramserver.worker.push.diagnostics import ABSENT_HINT, ranges
from paramserver.worker.push.engine import Engine
from paramserver.worker.push.shard_push import ACKNOWLEDGING, ShardBlocks, ShardPush
from paramserver.worker.push.step_in_flight import StepInFlight
from paramserver.worker.tables.applied_rows import AppliedRows
from paramserver.worker.tables.gradient import Payloads, RowGradient
from paramserver.worker.tables.lookup import LookupResult
from paramserver.worker.transport.retry import TIMEOUT_S_MAX, Budget
from paramserver.worker.types.consistency import ANY, Consistency

T = TypeVar("T")


class AsyncShardPush(ShardPush):
    """One group's blocks of an asynchronous step. `seen` has the version and clocks of each acknowledged block."""

    def __init__(self, blocks: ShardBlocks, contributions: Contributions, arrivals: Arrivals, rank: int) -> None:
        super().__init__(blocks, contributions, arrivals)
        self._rank = rank
        self.seen: dict[int, PulledBlock] = {}

    def _check_version(self, reply: Reply, numbers: Sequence[int]) -> None:
        ranks = self._contributions.layout.spec.ranks
        if reply.status not in ACKNOWLEDGING or len(reply.clocks) != ranks or reply.clocks[self._rank] <= self.step:
            raise ProtocolError(f"a server responded to step {self.step} with {reply.status.name} at {reply.clocks}")
        if reply.clocks[self._rank] > self.step + 1:
            raise StepPassed(
                f"block {reply.block} has {reply.clocks[self._rank]} steps of rank {self._rank}, but this process "
                f"pushed step {self.step}",
                "check that no other process uses this rank, then restart this worker to resume at the rank's step",
            )
        state = PulledBlock(reply.version, clocks=reply.clocks)
        self.seen.update(dict.fromkeys(self.unacknowledged.intersection(numbers), state))


class AsyncEngine(Engine):
    _base_version: int | None = None
    _applied_rows: AppliedRows | None = None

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

    def _shard_pushes(self, contributions: Contributions, arrivals: Arrivals) -> dict[int, ShardPush]:
        shards: dict[int, ShardPush] = {}
        rank, control = self._held().rank, contributions.control
        for group, blocks in self._shards.items():
            shard = shards[group] = AsyncShardPush(blocks, contributions, arrivals, rank)
            shard.base_version, shard.is_one_entry = self._base_version, _fits_one_entry(blocks, control)
        # With several groups, the position must be durable before any of them applies the push.
        if control.position and len(shards) == 1 and shard.is_one_entry and self.positions.fits_run(control.position):
            shard.position = self.positions.record(shard.step, control.position).value
            shard.store_position = self._store_position_apart
        return shards

    def _store_position_apart(self) -> None:
        """Store the position before the push after all, for a leader of 0.12.0 that accepts no bundles."""

        async def store(flight: StepInFlight) -> None:
            await self.positions.store(flight.step)
            for shard in flight.shards.values():
                shard.position = b""
            self.streams.wake()

        if self.flight is not None:
            self._loop.call_soon_threadsafe(self._spawn, self.flight, "position", store)

    # --- the end of a step

    async def _fetch(self, flight: StepInFlight, missing: Collection[int] | None) -> None:
        assert flight.tensors is not None
        got = await self.reader.puller.pull(self._want(flight.step + 1, self.reader.seen), flight.tensors.flat, missing)
        for shard in _async_shards(flight):
            shard.seen |= {block: got[block] for block in shard.missing}

    def _record(self, flight: StepInFlight) -> None:
        got: dict[int, PulledBlock] = {}
        for shard in _async_shards(flight):
            got |= shard.seen
        self._note(got, with_weights=flight.tensors is not None)
        self.step, flight.version = flight.step + 1, min(got.values()).version
        self.norm = SKIPPED if flight.contributions.kind is PushKind.SKIP else flight.control.norm
        if flight.tensors is not None:
            mark(flight.tensors, {block: one for block, one in got.items() if block < self.layout.blocks} or got)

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

    def _read(self, work: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
        """Return a read that, in SSP, also waits for live stragglers."""
        return self.with_peers(work) if self.model.spec.mode is Mode.SSP else work

    async def read_rows(self, hashes: Sequence[Hashes], want: PullTarget | None) -> LookupResult:
        self.check()
        flight, found = self.flight, None
        if want is None and flight is not None and self.in_flight and flight.control.rows is not None:
            # The servers hold the lookup until they have applied the push, so both take one round trip.
            found = await self._read(
                self.reader.rows.read_ahead(hashes, self._want(flight.step + 1), partial(self._until_over, flight))
            )
        if found is None:
            reading = self.reader.rows.read(hashes, self.rows_target(want))
            return self.note_rows(await self._read(reading))
        return self.note_rows(found)

    def rows_target(self, want: PullTarget | None) -> PullTarget:
        if want is None:
            return self._want(self.step)
        self.reader.check_version(want.version)
        return self._want(self.step, want.min_version, want.consistency)

    def note_rows(self, found: LookupResult) -> LookupResult:
        if not self.layout.blocks:
            self._base_version = found.version
        return found

    async def pull_after(self, flight: StepInFlight, tensors: Target) -> None:
        await self.pull(tensors)

    async def pull[Arrived: Target](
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
        if self.flight is not None and self.in_flight and self.flight.control.rows is not None:
            await self._read(self.wait(Budget(TIMEOUT_S_MAX, "push")))  # The pull's own timeout ends this wait.
        want = replace(self._want(self.step, min_version or 0, consistency), newer_than=if_newer_than)
        if (got := await self._read(self.reader.pull_current(tensors, want, blocks))) is None:
            return None
        self._note(got, with_weights=True)
        return tensors

    # --- diagnostics

    def why(self) -> str:
        return "; ".join(part for part in (super().why(), self._stragglers()) if part)

    def _why_incomplete(self, flight: StepInFlight, waiting: list[int]) -> list[str]:
        return [f"step {flight.step} is not acknowledged in block{'s' * (len(waiting) > 1)} {ranges(waiting)}"]

    async def _stragglers_now(self) -> Stragglers:
        if (least := clocks.floor(self.model.spec, self.step + self.in_flight)) <= 0:
            return Stragglers((), self.step)
        now = clocks.lowest(one.clocks for one in (await self.reader.block_states()).values())
        return Stragglers([rank for rank, clock in enumerate(now) if clock < least and rank != self.rank], least - 1)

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


def _async_shards(flight: StepInFlight) -> Iterable[AsyncShardPush]:
    return cast("Iterable[AsyncShardPush]", flight.shards.values())


def _fits_one_entry(blocks: ShardBlocks, control: StepControl) -> bool:
    """Return whether the step is complete, and every leader can log this shard's blocks in one entry."""
    if control.rows is None or len(blocks.dense) >= BUNDLE_BLOCKS_MAX:
        return False
    pieces = control.rows[blocks.position] if control.rows else ()
    return len(pieces) <= 1 and blocks.dense_bytes + (len(pieces[0][0]) if pieces else 0) <= BUNDLE_BYTES_MAX
