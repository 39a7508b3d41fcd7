"""Coordinates the rounds of elastic training on the metadata group's leader (E2 roster-first, E4 lost-members).

In a round, each member (worker) trains locally and then contributes one update. Members call `ready` to report that
they are ready for a round. A background task then proposes the round's roster, which is the list of members that
contribute. A member's call returns as soon as the round has a roster, whether or not the member is on it. If the call
times out first, its response lists the members that are not ready yet.

If a member is lost during a round, the task asks the data groups whether the round has already finished. If it has not,
the task replaces the roster.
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
from paramserver.server.shard.machine.commands import HoldShard, SetView
from paramserver.wire.block_runs import blocks_in, runs_of

log = logging.getLogger(__name__)

WAIT_MS_MAX = 2_000
"""The longest time that a member's call waits. The member then calls again."""
RETRY_S = 0.05
ROUNDS_LISTED = 100


@dataclass(frozen=True, slots=True)
class ReadyResult:
    """The response to a member's report that it is ready.

    `standing` tells which members the next roster is still waiting for. A member is late if the latest roster was made
    without it. For such a member, `begin_with` is the version of the weights from which to resume training, or 0 if any
    newer version will do.
    """

    model: ModelRecord
    standing: RosterProgress
    begin_with: int


class RoundsHost(LeaderView, Protocol):
    """The methods that `RoundCoordinator` calls on the leader."""

    def now_ms(self) -> int: ...

    async def commit(self, command: SetRoster) -> CommandResult: ...

    def renew(
        self, caller: SessionProof, model: ModelId, rank: int, lease_epoch: int, initialization_epoch: int
    ) -> object: ...


class RoundCoordinator:
    """Handles the members' requests and proposes rosters. The request handlers may raise `Refusal`."""

    def __init__(self, leader: RoundsHost) -> None:
        self._leader = leader
        self._readiness = RoundReadiness()
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def deposed(self) -> None:
        """Stop the task, and forget the members' reports, which are valid only in one term."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
        self._readiness = RoundReadiness()

    def poke(self) -> None:
        """Wake the task after a command was applied, because a lease may have ended."""
        self._changed.set()

    async def ready(
        self,
        caller: SessionProof,
        model: ModelId,
        generation: int,
        round_: int,
        member: Member,
        wait_ms: int,
        local_ms: int | None = None,
    ) -> ReadyResult:
        reconciler = self._leader.require_leadership().reconciler
        found = self._leader.describe(model=model)
        self._check(found, generation, round_, member)
        self._leader.renew(caller, model, member.rank, member.lease_epoch, 0)
        self._readiness.ready(found, round_, member, self._leader.now_ms(), local_ms)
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
        """Return one page of the rounds after view `after_view`, and whether more follow."""
        self._leader.require_leadership()
        later = [one for one in self._leader.describe(model=model).rounds if one.view > after_view]
        return later[:ROUNDS_LISTED], len(later) > ROUNDS_LISTED

    # --- the background task

    async def _make_rosters(self) -> None:
        while True:
            self._changed.clear()
            waits_ms = [await self._check_roster(model) for model in self._readiness.models]
            soonest_ms = min((wait_ms for wait_ms in waits_ms if wait_ms is not None), default=None)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if soonest_ms is None else max(soonest_ms, 1) / 1000):
                    await self._changed.wait()

    async def _check_roster(self, number: ModelId) -> int | None:
        """Propose the model's roster if one is due. Return the milliseconds until the next check, if any is needed."""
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
        except Exception:  # A bug or an unreachable data group must not end this task, or rounds would stall.
            log.exception("could not set the roster of model %d", number)
        await asyncio.sleep(RETRY_S)
        return 0

    async def _make_again(self, model: ModelRecord, roster: SetRoster) -> None:
        """Replace the roster of the current round.

        First, tell the data groups that the old roster has ended. Their responses show exactly which blocks (slices) of
        the model were updated under the old roster (E7 listed-rounds).
        """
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
        """Return whether every block has completed the round. If so, its roster does not need to be replaced."""
        reconciler = self._leader.require_leadership().reconciler
        question = HoldShard(model=model.model, generation=model.generation, number=0, step=0, check_only=True)
        replies = await reconciler.ask_all(model, question)
        ended = all(reply.lowest_version > roster.round for reply in replies.values())
        if ended:
            self._readiness.over(model.model, roster.round)
        return ended
