"""Handles learning rate changes and pins on the leader of the metadata group (group 0).

A pin makes the data groups keep one version of a model while it is saved. Both kinds of request take effect at the same
step in all blocks, and return once all data groups have the change.

A request is validated before it is proposed, so that the state machine rarely has to reject it. One check is that
training has not passed the requested step. A retry of a committed request skips this check, because training may have
advanced since the first attempt.
"""

from __future__ import annotations

from paramserver.common.errors import Reason, Refusal, refuse_problems
from paramserver.model.plan import scales_groups
from paramserver.model.spec import STEP_MAX, rate_problems
from paramserver.numerics.types import float32
from paramserver.server.catalogue.backups.requests import CutRequests
from paramserver.server.catalogue.commands import ChangeRate, PinModel, ReleasePin
from paramserver.server.catalogue.interface import ClientRequests
from paramserver.server.catalogue.ranks.leases import LeaseKey
from paramserver.server.catalogue.reconciler import ShardReconciler
from paramserver.server.catalogue.sessions import SessionProof
from paramserver.server.catalogue.state import ModelId, ModelRecord, PinRecord, PinStage, RateChange, RateStage
from paramserver.server.features import ALL_PLANS, require
from paramserver.server.shard.machine.commands import HoldShard
from paramserver.server.shard.machine.results import RejectReason


class ModelChanges:
    """The request handlers. All methods may raise `Refusal`."""

    def __init__(self, leader: ClientRequests, backups: CutRequests) -> None:
        self._leader = leader
        self._backups = backups

    async def set_learning_rate(
        self, caller: SessionProof, model: ModelId, generation: int, learning_rate: float, from_step: int | None
    ) -> int:
        """Change the learning rate of all blocks at the same step, and return that step.

        The call returns once every data group has the change. The step is later than `from_step` if training passed
        `from_step` in the meantime.
        """
        reconciler = self._leader.require_leadership().reconciler
        refuse_problems(rate_problems("learning_rate", learning_rate))
        found = self._leader.describe(model=model)
        if generation != found.generation:
            raise other_generation(found, generation)
        if scales_groups(found.spec):
            require(ALL_PLANS, self._leader.lacking, f"a change of the learning rate of model {found.spec.name!r}")
        if found.spec.mode.asynchronous and from_step is not None:
            raise no_common_step(found, "from_step", "the new rate then applies to all later pushes")
        if not self._leader.answered(caller):
            await reconciler.until(model, lambda now: True if now.rate_under_way is None else None)
            if not found.spec.mode.asynchronous:
                from_step = await self._first_step(reconciler, found, from_step, field="from_step", soon=1)
        change = ChangeRate(model, generation, float32(learning_rate), from_step or 0)
        number = (await self._leader.commit_for(caller, change)).value

        def made(now: ModelRecord) -> RateChange | None:
            change = now.rate_number(number)
            return change if change is not None and change.stage is RateStage.DONE else None

        return (await reconciler.until(model, made)).step

    async def pin(self, caller: SessionProof, model: ModelId, generation: int, step: int | None) -> PinRecord:
        """Make the data groups keep one version of all blocks, and return the pin once all groups have it.

        The pinned step is later than `step` if training passed `step` in the meantime. If `step` is None, the earliest
        possible step is used.
        """
        reconciler = self._leader.require_leadership().reconciler
        found = self._leader.describe(model=model)
        if generation != found.generation:
            raise other_generation(found, generation)
        if not found.open:
            raise Refusal(
                Reason.CONFLICT, f"model {found.spec.name!r} has no initial values yet, so there is nothing to save"
            )
        if found.spec.mode.asynchronous:
            return await self._pin_at_one_moment(caller, found, step)
        if not self._leader.answered(caller):
            step = await self._first_step(reconciler, found, step, field="step", soon=0)
        number = (await self._leader.commit_for(caller, PinModel(model, generation, step or 0))).value
        self._leader.renewed(LeaseKey(model, 0, number, pin=True))

        def placed(now: ModelRecord) -> PinRecord | None:
            if now.pin is None or now.pin.number != number or now.pin.stage is PinStage.ENDED:
                raise Refusal(Reason.CONFLICT, f"pin {number} expired before all groups had set it", hint="try again")
            return now.pin if now.pin.stage is PinStage.PLACED else None

        return await reconciler.until(model, placed)

    async def _pin_at_one_moment(self, caller: SessionProof, model: ModelRecord, step: int | None) -> PinRecord:
        """Pin an asynchronous model. Its blocks have no common version, so the data groups are paused while the pin is
        placed (Y4 one-moment).
        """
        if step is not None:
            raise no_common_step(model, "step", "the model is then saved as it is now")
        found = (await self._backups.cut(caller, model.model)).models.get(model.model)
        if found is None or found.pin is None:
            raise Refusal(Reason.NOT_FOUND, f"model {model.spec.name!r} was deleted meanwhile", field="model")
        return found.pin

    async def release_pin(self, caller: SessionProof, model: ModelId, generation: int, number: int) -> None:
        self._leader.require_leadership()
        await self._leader.commit_for(caller, ReleasePin(model, generation, number))

    async def _first_step(
        self, reconciler: ShardReconciler, model: ModelRecord, from_step: int | None, *, field: str, soon: int
    ) -> int:
        """Return the step at which a change or pin should first be attempted.

        If `from_step` is given, return it. Otherwise, find the earliest step that no data group has passed, and add
        `soon` to it.
        """
        question = HoldShard(model=model.model, generation=model.generation, number=0, step=0, check_only=True)
        replies = await reconciler.ask_all(model, question)
        for group, reply in replies.items():
            # `TOO_MANY` means that too many learning rate changes are scheduled, which does not affect a pin.
            if not reply.ok and (field == "from_step" or reply.reason != RejectReason.TOO_MANY):
                raise Refusal(
                    Reason.CONFLICT,
                    f"group {group} responded {reply.reason}: {reply.message}",
                    hint="if too many learning rate changes are scheduled, submit them closer to their steps",
                )
        earliest = max(reply.highest_version for reply in replies.values())
        if from_step is None:
            return earliest + soon
        if not earliest <= from_step < STEP_MAX:
            expected = f"{earliest} (the earliest possible step) to {STEP_MAX - 1}"
            raise Refusal(
                Reason.CONFLICT,
                f"{field}: expected {expected}, received {from_step}",
                field=field,
                expected=expected,
                received=str(from_step),
                hint="choose a step that training has not reached, or omit it for the earliest possible step",
                version=earliest,
            )
        return from_step


def no_common_step(model: ModelRecord, field: str, otherwise: str) -> Refusal:
    return Refusal(
        Reason.INVALID,
        f"{field}: model {model.spec.name!r} is asynchronous, so its ranks have no common step",
        field=field,
        hint=f"omit {field}; {otherwise}",
    )


def other_generation(model: ModelRecord, generation: int) -> Refusal:
    return Refusal(
        Reason.CONFLICT,
        f"model {model.spec.name!r} has generation {model.generation}, not {generation}",
        field="generation",
        expected=str(model.generation),
        received=str(generation),
        epoch=model.generation,
        hint="it was loaded from a checkpoint meanwhile: open it again",
    )
