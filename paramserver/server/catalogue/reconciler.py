"""Forwards the decisions of the metadata group (group 0) to the data groups, which store the models.

For each model and data group, the reconciler compares what group 0 has decided with what the data group has confirmed
to this leader. For example, group 0 decides to create the group's shard of the model, and later to open that shard for
training. It also decides the *view*, which records the worker that holds each rank. A task sends the missing commands
one at a time, and retries each until it is confirmed (I3 state-in-its-own-log, M2 created-everywhere, S9 view-changes).
A new leader starts with nothing confirmed and resends commands, which is safe because they are idempotent.

Only the leader of group 0 runs a reconciler, and every wait ends when the leadership ends.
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
from paramserver.model.table_limits import dropping_of, limits_of
from paramserver.server.catalogue.commands import PinAdvanced, RateAdvanced, ShardCreated, ShardDeleted
from paramserver.server.catalogue.slots import ModelSlots
from paramserver.server.catalogue.state import DeletedModel, ModelId, ModelRecord, PinStage, RateStage
from paramserver.server.shard.machine.commands import (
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
from paramserver.server.shard.machine.results import RejectReason
from paramserver.wire.block_runs import Runs

log = logging.getLogger(__name__)

T = TypeVar("T")

COMMANDS_MAX = 16
"""The maximum number of commands to data groups that are in flight."""
URGENT_MAX = 16
"""This many more commands may be in flight if a client is waiting for their models."""
AT_ONCE_MAX = 20
"""The number of models to process before yielding to other work on the event loop, such as heartbeats."""
BACK_OFF_MS = (20, 50, 100, 250, 500, 1000)
"""The delays between failed attempts. The last delay repeats."""


@dataclass(frozen=True, slots=True)
class ShardReply:
    """The result of a command that a data group has committed and applied.

    `view` is the number of the group's current view. `lowest_version` is the lowest version of the model's blocks in
    that group.
    """

    ok: bool
    reason: str = ""
    message: str = ""
    lowest_version: int = 0
    view: int = 0
    highest_version: int = 0
    """The highest version of the model's blocks in that group. If the command was rejected because training has passed
    its step, this is the earliest step that is still possible.
    """
    ahead: Runs = ()
    """For a model that is trained in rounds, the blocks that are above the lowest version."""


Execute: TypeAlias = Callable[[GroupId, Small], Awaitable[ShardReply]]
"""Commits a command in a data group, wherever its leader is. It raises `Refusal` or an error such as `OSError` on
failure, in which case the command may still have taken effect.
"""


Report: TypeAlias = ShardCreated | ShardDeleted | RateAdvanced | PinAdvanced


@dataclass(slots=True)
class Confirmed:
    """What one group has confirmed about one model to this leader, in this term."""

    created: bool = False
    opened: bool = False
    view: int = 0
    lowest_version: int = 0
    highest_version: int = 0
    held: tuple[int, int] = (0, 0)
    """A learning rate change first asks each group to hold at a step, where the group waits until it receives the new
    rate. This is the (change number, step) of the last hold that the group has confirmed.
    """
    rate: int = 0
    """The number of the last learning rate change that the group has received."""
    pinned: tuple[int, int] = (0, 0)
    """The number and step of the group's pin, which keeps one version for a checkpoint."""
    unpinned: int = 0
    max_rows: tuple[int, ...] = ()
    """The row limits in the last `ReviseTables` command."""
    dropping: tuple[int, ...] = ()
    checks_room: bool = False
    """This and `dropping` are the other fields of that command."""
    trouble: str = ""
    """Why the last attempt failed."""


class ShardReconciler:
    """The reconciler for one term of group 0's leader. `report` commits the data groups' progress in group 0."""

    def __init__(
        self,
        models: Callable[[], Mapping[ModelId, ModelRecord]],
        execute: Execute,
        report: Callable[[Report], Awaitable[None]],
        leaving: Callable[[], Mapping[ModelId, DeletedModel]] = dict,
        can_check_room: Callable[[], bool] = lambda: True,
    ) -> None:
        """`can_check_room` returns whether every node supports `ReviseTables.checks_room`."""
        self._can_check_room = can_check_room
        self._checks_room = False
        """The result of `can_check_room` at the last call of `poke_all`."""
        self._leaving = leaving
        self._models = models
        self._execute = execute
        self._report = report
        self._confirmed: dict[ModelId, dict[GroupId, Confirmed]] = {}
        self._tasks: dict[tuple[ModelId, GroupId], asyncio.Task[None]] = {}
        self._slots = ModelSlots(COMMANDS_MAX, URGENT_MAX)
        self._seen: tuple[Mapping[ModelId, ModelRecord], Mapping[ModelId, DeletedModel]] = ({}, {})
        """The existing and deleted models at the last call of `poke_all`."""
        self._progress = asyncio.Event()
        self._ended = False

    # --- reacting to decisions

    def poke(self, model: ModelId) -> None:
        """Start a task for each group that has not confirmed the latest decisions about the model."""
        if self._ended:
            return
        for group in self._groups(model):
            key = (model, group)
            if key not in self._tasks and self._next(model, group, self._of(model, group)) is not None:
                self._tasks[key] = asyncio.create_task(
                    self._bring_up_to_date(key), name=f"model {model} in group {group}"
                )

    def poke_all(self) -> None:
        """Call `poke` for the models that changed since the last call.

        Unchanged models are skipped, because there may be a thousand and this runs after every applied batch.
        """
        changed: deque[ModelId] = deque()
        models, leaving = self._models(), self._leaving()
        (models_before, leaving_before), self._seen = self._seen, (models, leaving)
        checked_before, self._checks_room = self._checks_room, self._can_check_room()
        if self._checks_room and not checked_before:  # Running jobs must stop losing keys when an upgrade ends.
            changed.extend(model for model, decided in models.items() if decided.spec.tables)
        if models is not models_before:
            changed.extend(model for model, decided in models.items() if models_before.get(model) is not decided)
        if leaving is not leaving_before:
            changed.extend(model for model, gone in leaving.items() if leaving_before.get(model) is not gone)
            for number, gone in leaving_before.items():
                if number not in leaving:
                    self._confirmed.pop(number, None)
                    changed.extend(model for model, decided in models.items() if _precedes(gone, decided))
        self._poke_some(changed)
        self._signal()

    def _poke_some(self, models: deque[ModelId]) -> None:
        """Call `poke` for a few models now, and schedule the rest for later. This does not delay a waiting client,
        because `_wait` calls `poke` for that client's model directly.
        """
        for _ in range(min(AT_ONCE_MAX, len(models))):
            self.poke(models.popleft())
        if models and not self._ended:
            asyncio.get_running_loop().call_soon(self._poke_some, models)

    def end(self) -> None:
        """Stop, because this node is no longer the leader. Every waiting caller gets a `Refusal`."""
        self._ended = True
        for task in self._tasks.values():
            task.cancel()
        self._progress.set()

    # --- waiting

    async def everywhere(self, model: ModelId, done: Callable[[Confirmed], bool]) -> list[Confirmed]:
        """Wait until `done` is true for every group of the model, and return their confirmations.

        Raises `Refusal` if the leadership ends or the model is deleted. The caller must set a timeout.
        """

        def confirmed() -> list[Confirmed] | None:
            found = [self._of(model, group) for group in self._decided(model).groups]
            return found if all(done(one) for one in found) else None

        return await self._wait(model, confirmed)

    async def until(self, model: ModelId, done: Callable[[ModelRecord], T | None]) -> T:
        """Wait until `done` returns a value other than None for the model's record. Raises like `everywhere`."""
        return await self._wait(model, lambda: done(self._decided(model)))

    async def until_gone(self, model: ModelId) -> None:
        """Wait until every group has dropped a deleted model. Raises `Refusal` if the leadership ends."""
        if model in self._leaving():
            await self._wait(model, lambda: None if model in self._leaving() else True)

    async def _wait(self, model: ModelId, check: Callable[[], T | None]) -> T:
        with self._slots.wanted(model):
            while True:
                if self._ended:
                    raise Refusal(Reason.NOT_READY, "group 0's leader changed; retry the request")
                found = check()
                if found is not None:
                    return found
                self.poke(model)
                progress = self._progress
                await progress.wait()

    async def ask_all(self, model: ModelRecord, command: Small) -> dict[GroupId, ShardReply]:
        """Send one command to every group of the model, and return their responses."""
        with self._slots.wanted(model.model):
            replies = await asyncio.gather(*(self._run(group, command) for group in model.groups))
        for group, reply in zip(model.groups, replies, strict=True):
            if reply.ok and isinstance(command, OpenShard) and not command.check_only:
                self._of(model.model, group).opened = True
        return dict(zip(model.groups, replies, strict=True))

    def troubles(self) -> list[str]:
        """Return one line for each group whose last command for a model failed."""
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
        """Return the groups that must be told about the model."""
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
        """Return the command for the first decision that the group has not confirmed, or None if it is up to date."""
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
        if (revision := self._revision(model, confirmed)) is not None:
            return revision
        if model.open and not confirmed.opened:
            command = OpenShard(model=number, generation=generation, epoch=model.initialization.epoch)
            return None if self._awaits_predecessor(model) else command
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

    def _revision(self, model: ModelRecord, confirmed: Confirmed) -> ReviseTables | None:
        """Return the command for the rules and limits of the model's tables, unless the group has confirmed them."""
        if not model.spec.tables:
            return None
        max_rows, dropping = limits_of(model.spec), dropping_of(model.spec)
        checks_room = confirmed.checks_room or self._can_check_room()
        is_confirmed = (confirmed.max_rows, confirmed.dropping, confirmed.checks_room) == (
            max_rows,
            dropping,
            checks_room,
        )
        if is_confirmed:
            return None
        return ReviseTables(
            model=model.model,
            generation=model.generation,
            max_rows=max_rows,
            dropping=dropping,
            checks_room=checks_room,
        )

    def _awaits_predecessor(self, model: ModelRecord) -> bool:
        """Return whether a group may still serve an earlier model of the same name (M4 one-model-per-name).

        That model's readers would miss the updates of this one, even in linearizable reads. Its workers would have
        pushes acknowledged that this model lacks.
        """
        return any(_precedes(gone, model) for gone in self._leaving().values())

    def _settled(self, model: ModelId) -> ModelId:
        """Return the value for `DeleteShard.settled`, which is at most `model + 1`.

        Every model with an id below that value has been created in all its groups.
        """
        return min(
            (one.model for one in self._models().values() if not one.complete and one.model < model), default=model + 1
        )

    async def _attempt(self, group: GroupId, command: Small, confirmed: Confirmed) -> str:
        """Send one command and record its confirmation. Return why it failed, or an empty string on success."""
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
                case ReviseTables(max_rows=max_rows, dropping=dropping, checks_room=checks_room):
                    confirmed.max_rows, confirmed.dropping, confirmed.checks_room = max_rows, dropping, checks_room
                case OpenShard():
                    confirmed.opened = True
                case SetView(view=view):
                    confirmed.view = max(view.number, reply.view)
                    confirmed.lowest_version, confirmed.highest_version = reply.lowest_version, reply.highest_version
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
        except Exception as error:  # A bug must not end this task or make it spin.
            log.exception("bringing group %d up to date failed", group)
            return f"{type(error).__name__}"
        return ""

    async def _raise(self, command: HoldShard | PinShard, first: int) -> None:
        """Move a pin or learning rate change to a later step, because a group has passed the requested one.

        If the request was n steps late, the new step is n + 1 steps ahead of the group. For example, if step 100 was
        requested and the group is at 103, the new step is 107.
        """
        later = first + (first - command.step) + 1
        place = (command.model, command.generation, command.number, later)
        if isinstance(command, PinShard):
            await self._advance(PinAdvanced(*place, PinStage.PLACING))
        else:
            await self._advance(RateAdvanced(*place, RateStage.HOLDING))

    async def _when_all(
        self, reached: RateAdvanced | PinAdvanced, group: GroupId, done: Callable[[Confirmed], bool]
    ) -> None:
        """Report the new stage if `group` was the last group to confirm.

        The caller records the group's confirmation only after this method returns. If the report fails, the group
        therefore still counts as unconfirmed, and both the command and the report are retried.
        """
        others = (one for one in self._decided(reached.model).groups if one != group)
        if all(done(self._of(reached.model, other)) for other in others):
            await self._advance(reached)

    async def _advance(self, reached: RateAdvanced | PinAdvanced) -> None:
        """Commit the progress in group 0, unless group 0 has already recorded it or a later stage."""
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


def _precedes(gone: DeletedModel, model: ModelRecord) -> bool:
    """Return whether a deleted model had the name of `model` before it. Without a name, the generation decides."""
    if gone.model >= model.model:
        return False
    return gone.name == model.spec.name if gone.name else gone.generation == model.generation - 1
