"""The engine for a model that is trained in rounds, as in DiLoCo (E2 roster-first, E6 late-members).

A member is a worker that has joined the model. The roster is the list of members that take part in a round. To
contribute, a member repeatedly reports that it is ready, until the metadata group (group 0) has chosen the roster. A
member on the roster pushes its contribution. Any other member waits for the weights that the round produces.

The invariants are:
- A member pushes only after the roster is chosen, and only if it is on that roster.
- If the roster changes, the member sends the same contribution again.
- A contribution is applied only to the version of the weights that the member started from.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import cached_property

from paramserver.errors import (
    FailedPrecondition,
    Gone,
    ParameterServerError,
    RankTaken,
)
from paramserver.model.spec import GRACE_MS_MAX
from paramserver.numerics.codecs import Codec, Values
from paramserver.numerics.gradient_codecs import payload_bytes
from paramserver.wire.frames import PushKind
from paramserver.wire.protos import RankView
from paramserver.worker.cluster.catalogue import RoundStatus
from paramserver.worker.cluster.rank_lease import RankLease, claim_free
from paramserver.worker.concurrency.tasks import first_of
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.push.control import StepControl
from paramserver.worker.push.engine import Engine
from paramserver.worker.push.round_buffers import NO_BUFFERS, Buffers
from paramserver.worker.transport.refusals import LeaseGone
from paramserver.worker.transport.retry import note_transfer
from paramserver.worker.types.consistency import ANY, Consistency
from paramserver.worker.types.tensors import Tensors

SAY_S_MAX = 0.5
"""The longest interval between a contributing member's reports to the metadata group."""
CUT_OFF_S = 3.0
"""How long a leader must be unreachable before the member stops reporting ready. This is longer than any election."""
ASK_MS = 1000
"""How long the metadata group may delay its response while a round has no roster."""
UNEVEN_S = 1.0
"""How long to wait, in addition to the grace period, for blocks that are one round behind the others."""


@dataclass(frozen=True, slots=True)
class RoundOutcome:
    """The result of a round. `step` is the weights' version, and `counted` is whether this contribution counted."""

    step: int
    counted: bool
    members: dict[int, int]
    """The weight of each member whose contribution counted."""


class MemberEngine(Engine):
    """The engine of one member. Call `join()`, then `contribute()` for each round, then `close()`."""

    _changed: asyncio.Event
    """Set when the roster may have changed since this member began its push."""
    _standing: RoundStatus | None = None
    _pushed: tuple[int, int] = -1, 0
    """The round and rank of the last push. If a `contribute` call ends early, the next call uses them to find out
    whether the push counted.
    """
    waits_for_live = False
    """Whether this member asks the rounds to wait for live leases, and not for the grace period (E12 live-members)."""
    live_waits = 0
    """The number of responses so far in which a round was waiting for a live member."""
    _received_s: float | None = None
    """The time at which the local steps began, or None once they have ended."""
    _local_s: tuple[float, ...] = ()
    """The duration of the local steps in the last two rounds."""

    # --- joining and leaving

    async def join(self) -> None:
        """Claim a free rank. Raises ResourceExhausted if there is none."""
        if self._lease is not None:
            raise FailedPrecondition("this handle has joined already", "leave() first")
        self._changed = asyncio.Event()
        self._hold(lease := await claim_free(self._catalogue, self.model, self._take_place))
        lease.start()

    async def _take_place(self, rank: int) -> RankLease:
        lease = RankLease(self._catalogue, self.model, rank, changed=self._changed.set, lost=self._place_lost)
        await lease.claim()
        return lease

    async def leave(self) -> None:
        lease, self._lease = self._lease, None
        if lease is not None:
            await lease.close()
            await lease.release()

    def _place_lost(self, error: ParameterServerError) -> None:
        if isinstance(error, RankTaken):
            self._changed.set()  # This member stalled until its lease expired, so it must claim another rank.
        else:
            self.fail(error)

    async def _take_place_again(self, epoch: int) -> None:
        lease = self._held()
        try:
            await lease.reclaim(epoch)
        except RankTaken:
            await lease.close()
            self._lease = None
            await self.join()

    # --- weights

    async def pull_newest(self, tensors: Tensors, least: int = 0, consistency: Consistency = ANY) -> int:
        """Pull the newest version of all blocks, which is at least `least`, and return that version.

        If some blocks stay one round behind, pull the older version instead. The servers still keep that version for
        the blocks that are ahead.
        """
        patience_s = UNEVEN_S + self.model.spec.grace_ms / 1000
        while True:
            got = await self.reader.puller.pull(PullTarget(None, least, consistency), tensors.flat)
            versions = [one.version for one in got.values()]
            newest, lowest = max(versions), min(versions)
            try:
                if newest > lowest:
                    behind = [block for block, one in got.items() if one.version < newest]
                    try:
                        async with asyncio.timeout(patience_s):
                            await self.reader.puller.pull(PullTarget(newest), tensors.flat, behind)
                    except TimeoutError:
                        newest = lowest
                        await self.reader.puller.pull(PullTarget(newest), tensors.flat)
            except Gone:
                continue  # Training has advanced, and the servers no longer keep that version.
            self.step = self.reader.seen = tensors.version = newest
            tensors.versions = (newest,) * len(got)
            self._received_s = asyncio.get_running_loop().time()
            return newest

    # --- a round

    async def contribute(
        self,
        kind: PushKind,
        gradient: Values | None,
        weight: int,
        tensors: Tensors,
        patience_s: float = math.inf,
        buffers: Buffers = NO_BUFFERS,
        frozen: Collection[int] = (),
    ) -> RoundOutcome:
        """Contribute to round `self.step`, and return once this member has the weights of a later round.

        A late member waits up to `patience_s` to start a round together with the others, and then continues with the
        newest weights. With weight 0, the member takes part but does not count in the mean (E8 excluded-members).
        `frozen` has the positions of the trained tensors that the contribution omits.
        """
        self.check()
        step, place, before, least = self.step, self._held().rank, -1, 0
        clock = asyncio.get_running_loop()
        patient_until_s = clock.time() + patience_s
        if self._received_s is not None:
            self._local_s, self._received_s = (*self._local_s[-1:], clock.time() - self._received_s), None
        after: asyncio.Task[int] | None = None
        try:
            while True:
                try:
                    standing = self._standing = await self._say_ready(step, weight, place)
                except _Displaced:
                    await self.pull_newest(tensors, step)
                    members = await self._members_of_round(step, max(0, before))
                    return RoundOutcome(self.step, self._counted(step, members), members)
                self._note_wait(standing)
                view = standing.view
                if before < 0:
                    # Each roster is recorded as a numbered view, and `_members_of_round` searches the views after
                    # `before`. Start several views back, because this round may have had earlier rosters, and several
                    # more rounds may have passed since.
                    before = max(0, view.number - 3 * (1 + max(0, view.first_step - step)))
                if view.weights and view.first_step == step and self._on(view):
                    if after is not None:
                        after.cancel()
                        after = None
                    self._pushed = step, place
                    if await self._push(step, kind, gradient, tensors, view, weight, buffers, frozen):
                        self._received_s = clock.time()
                        return RoundOutcome(self.step, weight > 0, members_of(view))
                elif view.weights and view.first_step >= step:
                    # This member is late. It keeps reporting ready, because the round may need it if other members
                    # fail. It waits until it can start a round together with the others.
                    later = max(step + 1, standing.begin_with if clock.time() < patient_until_s else 0)
                    if after is None or later < least:
                        if after is not None:
                            after.cancel()
                        least, after = later, asyncio.create_task(self.pull_newest(tensors, later))
                    # The leader replaces a lost roster only if it hears from this member within every grace period, or
                    # within every 0.5 s if that is longer.
                    await asyncio.wait([after], timeout=SAY_S_MAX / (1 if self.model.spec.grace_ms >= 1000 else 2))
                    if after.done():
                        after.result()
                        members = await self._members_of_round(step, before)
                        # The contribution may have counted even though this member did not see the acknowledgement.
                        return RoundOutcome(self.step, self._counted(step, members), members)
        except BaseException:
            self.step = step  # The caller received no newer weights, so a repeated call contributes to the same round.
            raise
        finally:
            self._standing = None
            if after is not None:
                after.cancel()

    def _note_wait(self, standing: RoundStatus) -> None:
        """Count a wait for a live member as progress. The leader limits that wait, so a default timeout need not."""
        if self.waits_for_live and standing.closes_in_ms:
            self.live_waits += 1
            note_transfer(("live members", self.live_waits))

    @property
    def _local_ms(self) -> int | None:
        """The duration of the local steps to report. A single pause does not count, such as a wait in another round."""
        return min(round(1000 * min(self._local_s, default=0)), GRACE_MS_MAX) if self.waits_for_live else None

    def _counted(self, round_: int, members: Mapping[int, int]) -> bool:
        pushed, place = self._pushed
        return pushed == round_ and place in members

    async def _members_of_round(self, round_: int, after_view: int) -> dict[int, int]:
        rounds = await self._catalogue.rounds(self.model, after_view=after_view)
        had = [one.members for one in rounds if one.round == round_ and one.blocks != ()]
        return {one.member: one.weight for members in had for one in members if one.weight}

    async def _say_ready(self, step: int, weight: int, place: int) -> RoundStatus:
        while True:
            lease = self._held()
            if lease.rank != place:
                raise _Displaced
            epoch = lease.lease_epoch
            try:
                return await self._ready(step, weight, lease)
            except LeaseGone:
                await self._take_place_again(epoch)

    async def _ready(self, step: int, weight: int, lease: RankLease) -> RoundStatus:
        return await self._catalogue.ready(
            self.model,
            rank=lease.rank,
            lease_epoch=lease.lease_epoch,
            round_=step,
            weight=weight,
            size_bytes=self._size_bytes if weight else 0,
            wait_ms=ASK_MS,
            local_ms=self._local_ms,
        )

    @cached_property
    def _size_bytes(self) -> int:
        """The encoded size of a contribution."""
        layout = self.layout
        return sum(
            payload_bytes(Codec.FP32 if layout.holds_buffers(block) else self.codec, layout.block_elements(block))
            for block in range(layout.blocks)
        )

    def _on(self, view: RankView) -> bool:
        lease = self._held()
        return view.lease_epochs[lease.rank] == lease.lease_epoch

    async def _push(
        self,
        step: int,
        kind: PushKind,
        gradient: Values | None,
        tensors: Tensors,
        view: RankView,
        weight: int,
        buffers: Buffers,
        frozen: Collection[int],
    ) -> bool:
        """Push under the roster in `view`. Return True if the round has ended, or False if the roster changed."""
        self._held().learn_view(view.number)
        self._changed.clear()
        self.flight, self.streams.outdated = None, self._changed.set  # `contribute` then asks for the current roster.
        control = StepControl(self.layout)
        first = self._held().rank == min(members_of(view), default=None)
        control.submit({*frozen, *buffers.absent(self.layout, first=first)}, buffers.flat)
        flight = self.begin(step, kind, gradient, tensors, control=control)
        self.streams.open(self._held())
        self.streams.submit(flight)
        saying = asyncio.create_task(self._keep_saying(step, weight, view))
        try:
            await first_of(self._until_over(flight), self._changed.wait())
            if flight.error is not None:
                raise flight.error
            return flight.is_over
        finally:
            saying.cancel()
            await self.streams.close()
            flight.cancel_tasks()
            if not flight.is_over:
                flight.drop()
                self.flight = None

    async def _keep_saying(self, step: int, weight: int, view: RankView) -> None:
        """Keep reporting ready, because a silent member is removed from the roster.

        A member that cannot reach a group's leader stops reporting, so that the others do not wait for it.
        """
        every_s, cut_off_s = min(SAY_S_MAX, max(0.1, self.model.spec.grace_ms / 4000)), 0.0
        while True:
            await asyncio.sleep(every_s)
            flight, lease, pushers = self.flight, self._held(), self.streams.pushers
            reached = flight is None or all(pushers[group].answering is not None for group in flight.pending)
            cut_off_s = 0.0 if reached else cut_off_s + every_s
            try:
                if cut_off_s < CUT_OFF_S:
                    now = (await self._ready(step, weight, lease)).view
                else:
                    _, now = await self._catalogue.renew(self.model, rank=lease.rank, lease_epoch=lease.lease_epoch)
            except LeaseGone:
                # Let `contribute` claim a rank again, because this task could be cancelled during the claim.
                self._changed.set()
                return
            except ParameterServerError:
                continue
            if now.number != view.number:
                self._changed.set()

    def why(self) -> str:
        """Describe which members the round is waiting for."""
        standing = self._standing
        if standing is None:
            return super().why()
        spec, view = self.model.spec, standing.view
        if view.weights and view.first_step >= self.step:
            if self._on(view):
                return super().why()
            return f"round {self.step} began without this member, which is waiting for the updated weights"
        missing = ", ".join(map(str, standing.missing))
        members = f"member{'s' * (len(standing.missing) > 1)} {missing}"
        if standing.closes_in_ms:
            return f"round {self.step} waits for {members}, at most {standing.closes_in_ms / 1000:.1f} s more"
        if standing.missing:
            return f"round {self.step} waits for {members}: at least {spec.min_workers} must be ready"
        return f"round {self.step} waits for more members: it needs at least {spec.min_workers}"


class _Displaced(Exception):
    """This member stalled until its lease expired, and another member now holds its rank.

    The stalled member's local steps are discarded. They cannot be contributed, because the list of rounds identifies
    contributors by rank and would credit them to the wrong member (E7 listed-rounds).
    """


def members_of(view: RankView) -> dict[int, int]:
    """Return the weight of each member on a roster, by rank."""
    return {rank: weight for rank, weight in enumerate(view.weights) if weight}
