"""Rounds, at group 0's leader: hears who is ready, and has rosters made (E2 roster-first, E4 lost-members).

Owns the task that proposes them. Invariants: a member that asks is answered when its round has a roster, on it or not,
and otherwise told whom the round waits for; before a roster is made again the data groups are asked whether the round
has ended. Must not know: how commands travel, what is contributed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from dataclasses import replace
from typing import Protocol

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.model.spec import WEIGHT_MAX, Mode
from paramserver.server.catalogue.commands import SetRoster
from paramserver.server.catalogue.interface import LeaderView
from paramserver.server.catalogue.rounds.readiness import RosterProgress, RoundReadiness
from paramserver.server.catalogue.rounds.rosters import next_round, stands_still
from paramserver.server.catalogue.sessions import CommandResult, SessionProof
from paramserver.server.catalogue.state import Member, ModelId, ModelRecord, RoundRecord
from paramserver.server.features import GROUPS
from paramserver.server.shard.commands import HoldShard, SetView
from paramserver.wire.block_runs import blocks_in, runs_of

log = logging.getLogger(__name__)

WAIT_MS_MAX = 2_000
"""A call of a member that waits is answered after this, and made again."""
RETRY_S = 0.05
ROUNDS_LISTED = 100


@dataclass(frozen=True, slots=True)
class ReadyResult:
    """`model` as group 0 has it; `standing` of the round that has no roster yet. `begin_with`: the version
    with which the member, if it was late, goes in step with the others; 0: any newer one."""

    model: ModelRecord
    standing: RosterProgress
    begin_with: int


class RoundsHost(LeaderView, Protocol):
    """What `RoundCoordinator` needs from the leader."""

    def now_ms(self) -> int: ...

    async def commit(self, command: SetRoster) -> CommandResult: ...

    def renew(
        self, caller: SessionProof, model: ModelId, rank: int, lease_epoch: int, initialization_epoch: int
    ) -> object: ...


class RoundCoordinator:
    """All methods raise `Refusal`."""

    def __init__(self, leader: RoundsHost) -> None:
        self._leader = leader
        self._readiness = RoundReadiness()
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def deposed(self) -> None:
        """What members said counts for nothing in another term."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
        self._readiness = RoundReadiness()

    def poke(self) -> None:
        """Group 0 has decided something: a lease may have ended."""
        self._changed.set()

    async def ready(
        self, caller: SessionProof, model: ModelId, generation: int, round_: int, member: Member, wait_ms: int
    ) -> ReadyResult:
        reconciler = self._leader.require_leadership().reconciler
        found = self._leader.describe(model=model)
        self._check(found, generation, round_, member)
        if not member.weight and (lacking := ", ".join(f"node {node}" for node in self._leader.lacking(GROUPS))):
            cause = f"a member cannot be excluded from a round while {lacking} runs an older version"
            raise Refusal(Reason.CONFLICT, cause, field="weight", hint="upgrade all servers")
        self._leader.renew(caller, model, member.rank, member.lease_epoch, 0)
        self._readiness.ready(found, round_, member, self._leader.now_ms())
        if self._task is None:
            self._task = asyncio.create_task(self._make_rosters(), name="rosters of group 0")
        self._changed.set()

        def has_roster(now: ModelRecord) -> bool | None:
            last = next_round(now) - 1
            return True if last > round_ or (last == round_ and not stands_still(now)) else None

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(wait_ms, WAIT_MS_MAX) / 1000):
                await reconciler.until(model, has_roster)
        now, now_ms = self._leader.describe(model=model), self._leader.now_ms()
        begin_with = self._readiness.begin_with(now, member.rank, now_ms)
        return ReadyResult(now, self._readiness.standing(now, now_ms), begin_with)

    @staticmethod
    def _check(model: ModelRecord, generation: int, round_: int, member: Member) -> None:
        if model.spec.mode is not Mode.ROUNDS:
            raise Refusal(Reason.CONFLICT, f"model {model.spec.name!r} is trained in steps, not in rounds")
        if generation != model.generation:
            raise Refusal(Reason.NOT_FOUND, f"model {model.model} has generation {model.generation}", field="model")
        if not 0 <= member.weight <= WEIGHT_MAX:
            raise invalid("weight", f"an integer from 0 to {WEIGHT_MAX}", member.weight)
        if round_ > next_round(model):
            expected = f"at most {next_round(model)}"
            raise invalid("round", expected, round_, reason=Reason.FAR_AHEAD)

    def listed(self, model: ModelId, after_view: int) -> tuple[list[RoundRecord], bool]:
        """Rounds of later views, in order, and whether there are more."""
        self._leader.require_leadership()
        later = [one for one in self._leader.describe(model=model).rounds if one.view > after_view]
        return later[:ROUNDS_LISTED], len(later) > ROUNDS_LISTED

    # --- the task

    async def _make_rosters(self) -> None:
        while True:
            self._changed.clear()
            waits_ms = [await self._look_at(model) for model in self._readiness.models]
            soonest_ms = min((wait_ms for wait_ms in waits_ms if wait_ms is not None), default=None)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if soonest_ms is None else max(soonest_ms, 1) / 1000):
                    await self._changed.wait()

    async def _look_at(self, number: ModelId) -> int | None:
        """Propose what is due for the model. Returns after how long to look again, if nothing happens before."""
        try:
            model = self._leader.describe(model=number)
            roster = self._readiness.due(model, self._leader.now_ms())
            if roster is not None:
                if roster.round == next_round(model):
                    await self._leader.commit(roster)
                    for rank in (member.rank for member in roster.members if not member.weight):
                        message = "model %r: member %d is excluded from round %d, because its values are not finite"
                        log.warning(message, model.spec.name, rank, roster.round)
                elif stands_still(model) or not await self._has_ended(model, roster):
                    await self._make_again(model, roster)
                model = self._leader.describe(model=number)
            return self._readiness.next_ms(model, self._leader.now_ms())
        except Refusal as refusal:
            if refusal.reason is Reason.NOT_FOUND:
                self._readiness.forget(number)
                return None
        except Exception:  # a defect, or a data group out of reach, must not end this task: rounds would stand still
            log.exception("the roster of model %d was not made", number)
        await asyncio.sleep(RETRY_S)
        return 0

    async def _make_again(self, model: ModelRecord, roster: SetRoster) -> None:
        """The groups are told that the roster has ended before another one is made, so that it is known which blocks
        had the round with whom (E7 listed-rounds)."""
        if not stands_still(model):
            await self._leader.commit(replace(roster, members=()))
            model = self._leader.describe(model=model.model)
        told = SetView(model=model.model, generation=model.generation, view=model.view)
        replies = await self._leader.require_leadership().reconciler.ask_all(model, told)
        before: set[int] = set()
        for group, reply in replies.items():
            shard = model.shard_of(group)
            if not reply.ok or shard is None:
                raise Refusal(Reason.NOT_READY, f"group {group}: {reply.message}")
            whole = reply.lowest_version > roster.round
            before |= set(shard.numbers) if whole else blocks_in(reply.ahead)
        await self._leader.commit(replace(roster, view=model.view.number, before=runs_of(before)))

    async def _has_ended(self, model: ModelRecord, roster: SetRoster) -> bool:
        """Whether every block has had the round: then nobody is missing, some only have not said so."""
        reconciler = self._leader.require_leadership().reconciler
        question = HoldShard(model=model.model, generation=model.generation, number=0, step=0, check_only=True)
        replies = await reconciler.ask_all(model, question)
        ended = all(reply.lowest_version > roster.round for reply in replies.values())
        if ended:
            self._readiness.over(model.model, roster.round)
        return ended
