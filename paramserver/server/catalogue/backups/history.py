"""Restores a model's history from a backup (E7 listed-rounds, P2 never-backwards).

The history consists of the rounds of elastic training and the epochs of published versions. Rounds can be restored only
if the model has not yet run a round in this cluster.

Each round has a view number, which identifies its list of workers. Each published version has an epoch, which increases
with a rollback or a new tensor layout. Neither number ever decreases, so both continue from the restored values.

The state machine of the metadata group (group 0) calls these pure functions.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

from paramserver.common.errors import Reason
from paramserver.model.spec import Mode
from paramserver.server.catalogue.commands import RestoreHistory
from paramserver.server.catalogue.rounds.rosters import ROUNDS_KEPT
from paramserver.server.catalogue.sessions import CommandResult, refusal
from paramserver.server.catalogue.state import ModelRecord


def restore(model: ModelRecord, command: RestoreHistory) -> tuple[ModelRecord, CommandResult]:
    """Apply the command, and return the new model and the result. Repeating the command has no further effect."""
    rounds, name = command.rounds, model.spec.name
    if rounds and rounds != model.rounds:
        if model.spec.mode is not Mode.ROUNDS or model.rounds:
            return model, refusal(Reason.CONFLICT, f"model {name!r} has no rounds, or had others here")
        if len(rounds) > ROUNDS_KEPT or not _ascend([one.view for one in rounds]):
            return model, refusal(Reason.INVALID, "these are no rounds of one model in their order")
        view = replace(model.view, number=max(model.view.number, rounds[-1].view))
        model = replace(model, rounds=rounds, view=view)
    if command.epochs:
        now = model.published
        if len(command.epochs) != len(now):
            return model, refusal(Reason.CONFLICT, f"{name!r} has {len(now)} versions, not {len(command.epochs)}")
        then = tuple(replace(one, epoch=epoch) for one, epoch in zip(now, command.epochs, strict=True))
        back = any(one.epoch < before.epoch for one, before in zip(then, now, strict=True))
        if back or not _ascend([(one.epoch, one.version) for one in then]):
            return model, refusal(Reason.INVALID, f"these are no epochs of the versions of {name!r}")
        model = replace(model, published=then)
    return model, CommandResult(ok=True)


def _ascend(numbers: Sequence[Any]) -> bool:
    return all(before < after for before, after in pairwise(numbers))
