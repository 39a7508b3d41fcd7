"""Brings the data groups to what group 0 has decided (I3 state-in-its-own-log, M2 created-everywhere, S9 view-changes).

For every (model, group) there is what group 0 decided (the shard exists, it is open, view n holds) and what the group
has confirmed to this leader. A task sends the missing commands one at a time and repeats each until it is confirmed.
All of them are idempotent, so a new leader starts without any knowledge. Invariants: only the leader of group 0 does
this; at most COMMANDS_MAX commands are in flight, and URGENT_MAX more for models that somebody waits for; every wait
ends when leadership does. Must not know: where groups live, what blocks hold.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from typing import TypeAlias, TypeVar

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId
from paramserver.model.table_limits import limits_of
from paramserver.server.catalogue.commands import PinAdvanced, RateAdvanced, ShardCreated, ShardDeleted
from paramserver.server.catalogue.slots import ModelSlots
from paramserver.server.catalogue.state import DeletedModel, ModelId, ModelRecord, PinStage, RateStage
from paramserver.server.shard.commands import (
    CreateShard,
    DeleteShard,
    HoldShard,
    OpenShard,
    PinShard,
    ReviseTables,
    SetRate,
    SetView,
    Small,
    UnpinShard,
)
from paramserver.server.shard.results import RejectReason
from paramserver.wire.block_runs import Runs

log = logging.getLogger(__name__)

T = TypeVar("T")

COMMANDS_MAX = 16
"""Commands to data groups in flight at once; the others wait."""
URGENT_MAX = 16
"""As many more, for models that somebody waits for."""
AT_ONCE_MAX = 20
"""Models looked at before the event loop runs other work, such as heartbeats."""
BACK_OFF_MS = (20, 50, 100, 250, 500, 1000)
"""Between attempts; the last one repeats."""


@dataclass(frozen=True, slots=True)
class ShardReply:
    """A data group's answer, committed and applied there. `view`: the number it holds now; `lowest_version`: of the
    model's blocks in that group."""

    ok: bool
    reason: str = ""
    message: str = ""
    lowest_version: int = 0
    view: int = 0
    highest_version: int = 0
    """Of the model's blocks in that group; where a hold came too late, the first step at which it could be."""
    ahead: Runs = ()
    """Of a model in rounds: blocks that are not at the lowest version."""


Execute: TypeAlias = Callable[[GroupId, Small], Awaitable[ShardReply]]
"""Commits a command in a data group, wherever its leader is. Raises `Refusal` or OSError-like errors when it could not;
the command may have taken effect all the same."""


Report: TypeAlias = ShardCreated | ShardDeleted | RateAdvanced | PinAdvanced


@dataclass(slots=True)
class Confirmed:
    """What a group has confirmed to this leader in this term."""

    created: bool = False
    opened: bool = False
    view: int = 0
    lowest_version: int = 0
    held: tuple[int, int] = (0, 0)
    """(number, step) of the hold for a change of the learning rate."""
    rate: int = 0
    """The last change that it has."""
    pinned: tuple[int, int] = (0, 0)
    """(number, step) of the pin."""
    unpinned: int = 0
    max_rows: tuple[int, ...] = ()
    """Of the last `ReviseTables`."""
    trouble: str = ""
    """Why the last attempt failed."""


class ShardReconciler:
    """For one term of group 0's leader. `report` commits in group 0 what the data groups have confirmed."""

    def __init__(
        self,
        models: Callable[[], Mapping[ModelId, ModelRecord]],
        execute: Execute,
        report: Callable[[Report], Awaitable[None]],
        leaving: Callable[[], Mapping[ModelId, DeletedModel]] = dict,
        can_revise: Callable[[], bool] = lambda: True,
    ) -> None:
        """`can_revise`: whether every node knows `ReviseTables`."""
        self._can_revise = can_revise
        self._leaving = leaving
        self._models = models
        self._execute = execute
        self._report = report
        self._confirmed: dict[ModelId, dict[GroupId, Confirmed]] = {}
        self._tasks: dict[tuple[ModelId, GroupId], asyncio.Task[None]] = {}
        self._slots = ModelSlots(COMMANDS_MAX, URGENT_MAX)
        self._seen: tuple[Mapping[ModelId, ModelRecord], Mapping[ModelId, DeletedModel]] = ({}, {})
        """What group 0 had decided when all of it was last looked at."""
        self._progress = asyncio.Event()
        self._ended = False

    # --- what was decided

    def poke(self, model: ModelId) -> None:
        """Something was decided about the model: tell the groups that have not confirmed it."""
        if self._ended:
            return
        for group in self._groups(model):
            key = (model, group)
            if key not in self._tasks and self._next(model, group, self._of(model, group)) is not None:
                self._tasks[key] = asyncio.create_task(
                    self._bring_up_to_date(key), name=f"model {model} in group {group}"
                )

    def poke_all(self) -> None:
        """Poke the models that changed since the last call, not all: there may be a thousand, and group 0 decides
        often."""
        changed: deque[ModelId] = deque()
        models, leaving = self._models(), self._leaving()
        (models_before, leaving_before), self._seen = self._seen, (models, leaving)
        if models is not models_before:
            changed.extend(model for model, decided in models.items() if models_before.get(model) is not decided)
        if leaving is not leaving_before:
            changed.extend(model for model, gone in leaving.items() if leaving_before.get(model) is not gone)
            for model in leaving_before:
                if model not in leaving:
                    self._confirmed.pop(model, None)
        self._poke_some(changed)
        self._signal()

    def _poke_some(self, models: deque[ModelId]) -> None:
        """Poke a few at a time. A model that somebody waits for does not have to wait here, since `_wait` pokes it
        too."""
        for _ in range(min(AT_ONCE_MAX, len(models))):
            self.poke(models.popleft())
        if models and not self._ended:
            asyncio.get_running_loop().call_soon(self._poke_some, models)

    def end(self) -> None:
        """Leadership is lost: every waiting caller gets a `Refusal`."""
        self._ended = True
        for task in self._tasks.values():
            task.cancel()
        self._progress.set()

    # --- waiting

    async def everywhere(self, model: ModelId, done: Callable[[Confirmed], bool]) -> list[Confirmed]:
        """What each group of the model has confirmed, once `done` is true for all. Raises `Refusal` when leadership
        ends; the caller sets the deadline."""

        def confirmed() -> list[Confirmed] | None:
            found = [self._of(model, group) for group in self._decided(model).groups]
            return found if all(done(one) for one in found) else None

        return await self._wait(model, confirmed)

    async def until(self, model: ModelId, done: Callable[[ModelRecord], T | None]) -> T:
        """Wait until `done` returns something for the model as group 0 has it. Raises `Refusal` as `everywhere`."""
        return await self._wait(model, lambda: done(self._decided(model)))

    async def until_gone(self, model: ModelId) -> None:
        """Wait until every group has dropped a deleted model. Raises `Refusal` as `everywhere`."""
        if model in self._leaving():
            await self._wait(model, lambda: None if model in self._leaving() else True)

    async def _wait(self, model: ModelId, look: Callable[[], T | None]) -> T:
        with self._slots.wanted(model):
            while True:
                if self._ended:
                    raise Refusal(Reason.NOT_READY, "group 0's leader changed; retry the request")
                found = look()
                if found is not None:
                    return found
                self.poke(model)
                progress = self._progress
                await progress.wait()

    async def ask_all(self, model: ModelRecord, command: Small) -> dict[GroupId, ShardReply]:
        """Every group's answer to one command."""
        with self._slots.wanted(model.model):
            replies = await asyncio.gather(*(self._run(group, command) for group in model.groups))
        for group, reply in zip(model.groups, replies, strict=True):
            if reply.ok and isinstance(command, OpenShard) and not command.check_only:
                self._of(model.model, group).opened = True
        return dict(zip(model.groups, replies, strict=True))

    def troubles(self) -> list[str]:
        """One line for each group that does not take a command at the moment."""
        return [
            f"group {group} did not accept model {model}: {confirmed.trouble}"
            for model, groups in self._confirmed.items()
            for group, confirmed in groups.items()
            if confirmed.trouble
        ]

    # --- one group of one model

    async def _bring_up_to_date(self, key: tuple[ModelId, GroupId]) -> None:
        model, group = key
        confirmed = self._of(model, group)
        failures = 0
        try:
            while (command := self._next(model, group, confirmed)) is not None:
                trouble = await self._attempt(group, command, confirmed)
                if trouble and trouble != confirmed.trouble:
                    log.info("group %d, model %d: %s", group, model, trouble)
                confirmed.trouble = trouble
                if trouble:
                    await asyncio.sleep(BACK_OFF_MS[min(failures, len(BACK_OFF_MS) - 1)] / 1000)
                    failures += 1
                else:
                    failures = 0
                    self._signal()
        finally:
            del self._tasks[key]
            self._signal()

    def _groups(self, model: ModelId) -> tuple[GroupId, ...]:
        """The groups that have to know about the model."""
        decided, gone = self._models().get(model), self._leaving().get(model)
        if decided is not None:
            return decided.groups
        return tuple(sorted(gone.groups)) if gone is not None else ()

    def _decided(self, model: ModelId) -> ModelRecord:
        found = self._models().get(model)
        if found is None:
            raise Refusal(Reason.NOT_FOUND, f"model {model} was deleted meanwhile", field="model", received=str(model))
        return found

    def _next(self, number: ModelId, group: GroupId, confirmed: Confirmed) -> Small | None:
        """The first thing that was decided and is not confirmed."""
        gone = self._leaving().get(number)
        if gone is not None and group in gone.groups:
            return DeleteShard(model=number, generation=gone.generation, settled=self._settled(number))
        model = self._models().get(number)
        if model is None:
            return None
        generation = model.generation
        shard = model.shard_of(group)
        if shard is not None and not confirmed.created and group not in model.created:
            return CreateShard(
                model=number,
                generation=generation,
                spec=model.spec,
                first_block=shard.first_block,
                blocks=shard.blocks,
                stride=shard.stride,
                placement_epoch=model.placement_epoch,
                loaded=model.loaded,
                part=model.shards.index(shard) if model.spec.tables else 0,
                parts=len(model.shards) if model.spec.tables else 0,
            )
        if confirmed.max_rows != (limits := limits_of(model.spec)) and self._can_revise():
            return ReviseTables(model=number, generation=generation, max_rows=limits)
        if model.open and not confirmed.opened:
            return OpenShard(model=number, generation=generation, epoch=model.initialization.epoch)
        if confirmed.view < model.view.number and not model.holds_version:
            return SetView(model=number, generation=generation, view=model.view)
        change = model.rate_under_way
        if change is not None and change.stage is RateStage.SETTLED and confirmed.rate < change.number:
            return SetRate(
                model=number,
                generation=generation,
                number=change.number,
                step=change.step,
                learning_rate=change.learning_rate,
            )
        if change is not None and change.stage is RateStage.HOLDING and confirmed.held != (change.number, change.step):
            return HoldShard(model=number, generation=generation, number=change.number, step=change.step)
        pin = model.pin
        if pin is not None and pin.stage is PinStage.PLACING and confirmed.pinned != (pin.number, pin.step):
            return PinShard(model=number, generation=generation, number=pin.number, step=pin.step)
        if pin is not None and pin.stage is PinStage.ENDED and confirmed.unpinned < pin.number:
            return UnpinShard(model=number, generation=generation, number=pin.number)
        return None

    def _settled(self, model: ModelId) -> ModelId:
        """The lowest id, up to the deleted model's, that is not yet created in all its groups."""
        return min(
            (one.model for one in self._models().values() if not one.complete and one.model < model), default=model + 1
        )

    async def _attempt(self, group: GroupId, command: Small, confirmed: Confirmed) -> str:
        """Empty, or why it failed."""
        try:
            reply = await self._run(group, command)
            if isinstance(command, HoldShard | PinShard) and reply.reason == RejectReason.PASSED:
                await self._raise(command, reply.highest_version)
                return ""
            if not reply.ok:
                return f"{reply.reason}: {reply.message}"
            match command:
                case CreateShard():
                    await self._report(ShardCreated(command.model, command.generation, group))
                    confirmed.created = True
                case ReviseTables(max_rows=max_rows):
                    confirmed.max_rows = max_rows
                case OpenShard():
                    confirmed.opened = True
                case SetView(view=view):
                    confirmed.view = max(view.number, reply.view)
                    confirmed.lowest_version = reply.lowest_version
                case HoldShard(number=number, step=step):
                    settled = RateAdvanced(command.model, command.generation, number, step, RateStage.SETTLED)
                    await self._when_all(settled, group, lambda one: one.held == (number, step))
                    confirmed.held = (number, step)
                case SetRate(number=number, step=step):
                    done = RateAdvanced(command.model, command.generation, number, step, RateStage.DONE)
                    await self._when_all(done, group, lambda one: one.rate >= number)
                    confirmed.rate = number
                case PinShard(number=number, step=step):
                    placed = PinAdvanced(command.model, command.generation, number, step, PinStage.PLACED)
                    await self._when_all(placed, group, lambda one: one.pinned == (number, step))
                    confirmed.pinned = (number, step)
                case UnpinShard(number=number):
                    confirmed.unpinned = number
                case DeleteShard():
                    await self._report(ShardDeleted(command.model, group))
        except Refusal as refusal:
            return f"{refusal.reason}: {refusal.message}"
        except Exception as error:  # a defect must neither end this task nor make it spin
            log.exception("bringing group %d up to date failed", group)
            return f"{type(error).__name__}"
        return ""

    async def _raise(self, command: HoldShard | PinShard, first: int) -> None:
        """The group has passed that step. Choose a later one, as far ahead again as the group has run past the old
        one."""
        later = first + (first - command.step) + 1
        place = (command.model, command.generation, command.number, later)
        if isinstance(command, PinShard):
            await self._advance(PinAdvanced(*place, PinStage.PLACING))
        else:
            await self._advance(RateAdvanced(*place, RateStage.HOLDING))

    async def _when_all(
        self, reached: RateAdvanced | PinAdvanced, group: GroupId, done: Callable[[Confirmed], bool]
    ) -> None:
        """Report the stage if `group` was the last one missing. The caller notes the confirmation only afterwards, so a
        failed report is repeated."""
        others = (one for one in self._decided(reached.model).groups if one != group)
        if all(done(self._of(reached.model, other)) for other in others):
            await self._advance(reached)

    async def _advance(self, reached: RateAdvanced | PinAdvanced) -> None:
        """Commit the stage in group 0, unless it has this stage, or a later one, already."""
        model = self._decided(reached.model)
        now = model.pinned if isinstance(reached, PinAdvanced) else model.rate_under_way
        if now is None or now.number != reached.number or now.stage > reached.stage:
            return
        raised = now.stage == reached.stage == 1 and now.step < reached.step
        if raised or (now.step == reached.step and now.stage < reached.stage):
            await self._report(reached)

    async def _run(self, group: GroupId, command: Small) -> ShardReply:
        async with self._slots.take(command.model):
            return await self._execute(group, command)

    def _of(self, model: ModelId, group: GroupId) -> Confirmed:
        return self._confirmed.setdefault(model, {}).setdefault(group, Confirmed())

    def _signal(self) -> None:
        progress, self._progress = self._progress, asyncio.Event()
        progress.set()
