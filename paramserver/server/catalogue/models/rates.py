"""Applies the commands that change a model's learning rate (S11 rate-by-step).

A change passes through the stages of `RateStage`, and each model has at most one change in progress. The new rate takes
effect at a given training step. That step can be postponed during the HOLDING stage, and is final once the stage is
SETTLED.

The state machine of the metadata group (group 0) calls these pure functions.
"""

from __future__ import annotations

from dataclasses import replace

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason
from paramserver.model.spec import STEP_MAX, rate_problems
from paramserver.server.catalogue.commands import ChangeRate, RateAdvanced
from paramserver.server.catalogue.sessions import CommandResult, refusal
from paramserver.server.catalogue.state import ModelRecord, RateChange, RateStage

RATES_KEPT = 1024
"""The number of learning rate changes that are kept per model. Checkpoints, operators and clients that wait for a
change all read this history. The limit is higher than the number of changes that can be scheduled for future steps.
"""


def change(model: ModelRecord, command: ChangeRate) -> tuple[ModelRecord, CommandResult]:
    """Start a change of the learning rate. `CommandResult.value` is the number of the change."""
    problems = rate_problems("learning_rate", command.learning_rate)
    if problems or command.step >= STEP_MAX:  # The leader checks this too. This guards against a faulty proposer.
        text = "; ".join(map(str, problems)) or f"step {command.step} is beyond any"
        return model, refusal(Reason.INVALID, text)
    under_way = model.rate_under_way
    if under_way is not None:
        return model, refusal(
            Reason.CONFLICT,
            f"change {under_way.number} of the learning rate is under way",
            condition=Condition.RATE_UNDER_WAY,
        )
    number = model.rates[-1].number + 1 if model.rates else 1
    wanted = RateChange(number, command.step, command.learning_rate)
    return replace(model, rates=(*model.rates, wanted)[-RATES_KEPT:]), CommandResult(ok=True, value=number)


def advance(model: ModelRecord, command: RateAdvanced) -> tuple[ModelRecord, CommandResult]:
    now = model.rate_under_way
    if now is None or now.number != command.number:
        return model, refusal(Reason.STALE_EPOCH, f"change {command.number} of the learning rate is not under way")
    holding = now.stage is RateStage.HOLDING
    if command.stage is RateStage.HOLDING:
        fits = holding and now.step < command.step < STEP_MAX
    else:
        fits = now.step == command.step and command.stage == now.stage + 1
    if not fits:
        message = f"change {now.number} is {now.stage.name} at step {now.step}"
        return model, refusal(Reason.STALE_EPOCH, message)
    moved = replace(now, step=command.step, stage=command.stage)
    return replace(model, rates=(*model.rates[:-1], moved)), CommandResult(ok=True, value=moved.number)
