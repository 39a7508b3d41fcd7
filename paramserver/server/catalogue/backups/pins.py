"""Applies the commands that place and release pins (R4 pinned-step).

A pin makes the data groups keep one version of a model while it is saved. That version is called the pin's step. The
state machine of the metadata group (group 0) calls these pure functions.

Invariants:
- Each model has at most one pin, so pinning costs at most one extra copy of its weights and optimizer state.
- The cluster has at most `PINS_MAX` pins. The exception is a backup, which pins all models at once (a *cut*).
- A pin's step can only increase, and is final once all groups have the pin.
- A pin ends when the client that requested it releases it, or when group 0's leader finds that it has expired.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason
from paramserver.model.spec import STEP_MAX
from paramserver.server.catalogue.commands import PinAdvanced, PinModel, ReleasePin, TakeCut
from paramserver.server.catalogue.sessions import CommandResult, refusal
from paramserver.server.catalogue.state import ModelId, ModelRecord, PinRecord, PinStage, SessionId

PINS_MAX = 4
"""The maximum number of models that can be pinned individually at the same time."""


def place(
    model: ModelRecord, command: PinModel, session: SessionId, models: Iterable[ModelRecord]
) -> tuple[ModelRecord, CommandResult]:
    """Pin a model. `CommandResult.value` is the number of the new pin."""
    if not model.open:
        return model, refusal(Reason.CONFLICT, f"model {model.spec.name!r} is not open: it has no values yet")
    if command.step >= STEP_MAX:
        return model, refusal(Reason.INVALID, f"step {command.step} is too large")
    held = model.pinned
    if held is not None:
        message = f"version {held.step} of model {model.spec.name!r} is being saved by another client"
        return model, refusal(Reason.CONFLICT, message, condition=Condition.PINNED, holder=held.session)
    if sum(one.pinned is not None for one in models) >= PINS_MAX:
        return model, refusal(
            Reason.CONFLICT,
            f"{PINS_MAX} models are being saved, the cluster's limit",
            condition=Condition.TOO_MANY_PINS,
        )
    number = model.pin.number + 1 if model.pin is not None else 1
    return replace(model, pin=PinRecord(number, command.step, session)), CommandResult(ok=True, value=number)


def cut(models: Mapping[ModelId, ModelRecord], command: TakeCut) -> list[ModelRecord] | CommandResult:
    """Return all models of the command with their new pins, or an error if any of them cannot be pinned."""
    changed = []
    for wish in command.pins:
        model = models.get(wish.model)
        if model is None or model.generation != wish.generation or not model.open:
            return refusal(Reason.CONFLICT, f"model {wish.model} was created or deleted in the meantime")
        held = model.pinned
        if held is not None and held.session != command.session:
            message = f"version {held.step} of model {model.spec.name!r} is being saved by another client"
            return refusal(Reason.CONFLICT, message, condition=Condition.PINNED, holder=held.session)
        number = model.pin.number + 1 if model.pin is not None else 1
        changed.append(replace(model, pin=PinRecord(number, wish.step, command.session)))
    return changed


def advance(model: ModelRecord, command: PinAdvanced) -> tuple[ModelRecord, CommandResult]:
    now = model.pinned
    if now is None or now.number != command.number:
        return model, refusal(Reason.STALE_LEASE, f"pin {command.number} has expired")
    placing = now.stage is PinStage.PLACING
    fits = {
        PinStage.PLACING: placing and now.step < command.step < STEP_MAX,
        PinStage.PLACED: placing and now.step == command.step,
        PinStage.ENDED: True,
    }[command.stage]
    if not fits:
        return model, refusal(Reason.STALE_LEASE, f"pin {now.number} is {now.stage.name} at step {now.step}")
    step = now.step if command.stage is PinStage.ENDED else command.step
    return replace(model, pin=replace(now, step=step, stage=command.stage)), CommandResult(ok=True, value=now.number)


def release(model: ModelRecord, command: ReleasePin, session: SessionId) -> tuple[ModelRecord, CommandResult]:
    now = model.pinned
    if now is None or now.number != command.number:
        return model, CommandResult(ok=True)  # The pin has already ended.
    if now.session != session:
        return model, refusal(Reason.STALE_LEASE, f"pin {now.number} belongs to another session", holder=now.session)
    return replace(model, pin=replace(now, stage=PinStage.ENDED)), CommandResult(ok=True)
