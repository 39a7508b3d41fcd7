"""Pins of whole models, as group 0 decides them (R4 pinned-step).

Owns the effect of each command on a model. Invariants: one pin a model, so it costs at most the model's weights and
optimizer state once more; at most `PINS_MAX` in the cluster, or one cut's; its step only rises, and only until all
groups have it; the session that asked for it ends it, or group 0's leader when its time is over. Pure functions. Must
not know: clocks, who proposes them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from paramserver.common.errors import Reason
from paramserver.model.spec import STEP_MAX
from paramserver.server.catalogue.commands import PinAdvanced, PinModel, ReleasePin, TakeCut
from paramserver.server.catalogue.sessions import CommandResult, refusal
from paramserver.server.catalogue.state import ModelId, ModelRecord, PinRecord, PinStage, SessionId

PINS_MAX = 4
"""Models pinned in a cluster at a time, one by one. A cut pins all of them."""


def place(
    model: ModelRecord, command: PinModel, session: SessionId, models: Iterable[ModelRecord]
) -> tuple[ModelRecord, CommandResult]:
    """`CommandResult.value` is the pin's number."""
    if not model.open:
        return model, refusal(Reason.CONFLICT, f"model {model.spec.name!r} is not open: it has no values yet")
    if command.step >= STEP_MAX:
        return model, refusal(Reason.INVALID, f"step {command.step} is too large")
    held = model.pinned
    if held is not None:
        message = f"version {held.step} of model {model.spec.name!r} is being saved by another client"
        return model, refusal(Reason.CONFLICT, message, holder=held.session)
    if sum(one.pinned is not None for one in models) >= PINS_MAX:
        return model, refusal(Reason.CONFLICT, f"{PINS_MAX} models are being saved, the cluster's limit")
    number = model.pin.number + 1 if model.pin is not None else 1
    return replace(model, pin=PinRecord(number, command.step, session)), CommandResult(ok=True, value=number)


def cut(models: Mapping[ModelId, ModelRecord], command: TakeCut) -> list[ModelRecord] | CommandResult:
    """All models of the cut, pinned."""
    changed = []
    for wish in command.pins:
        model = models.get(wish.model)
        if model is None or model.generation != wish.generation or not model.open:
            return refusal(Reason.CONFLICT, f"model {wish.model} was created or deleted in the meantime")
        held = model.pinned
        if held is not None and held.session != command.session:
            message = f"version {held.step} of model {model.spec.name!r} is being saved by another client"
            return refusal(Reason.CONFLICT, message, holder=held.session)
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
        return model, CommandResult(ok=True)  # it is over
    if now.session != session:
        return model, refusal(Reason.STALE_LEASE, f"pin {now.number} belongs to another session", holder=now.session)
    return replace(model, pin=replace(now, stage=PinStage.ENDED)), CommandResult(ok=True)
