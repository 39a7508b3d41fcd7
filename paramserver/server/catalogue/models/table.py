"""Applies the commands that create, load and delete models (M1 ids-never-reused, M2 created-everywhere).

A checkpoint is loaded into a new model with its own id. That model cannot be found by name until all its values have
arrived and it is *opened* for training. The command that opens the new model also deletes the old model of that name,
so a name always refers to one complete model. The metadata group's state machine calls these pure functions.

Invariants:

- Ids only increase, and are never reused.
- Each name has at most one visible model, and at most one model that is being loaded.
- While a model is being loaded, no other model is created under its name.
- Each load under a name increases the model's *generation* number. The number starts again at 1 after a deletion.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason
from paramserver.common.names import composed
from paramserver.consensus.core.interface import GroupId
from paramserver.model.spec import STEP_MAX, rate_problems
from paramserver.model.versions import SEPARATOR
from paramserver.server.catalogue.commands import CreateModel, DeleteModel, LoadModel
from paramserver.server.catalogue.models import sharding
from paramserver.server.catalogue.models.rates import RATES_KEPT
from paramserver.server.catalogue.sessions import CommandResult, refusal
from paramserver.server.catalogue.state import (
    FIRST_GENERATION,
    FIRST_PLACEMENT_EPOCH,
    FIRST_VIEW,
    DeletedModel,
    InitializationLease,
    Lease,
    ModelId,
    ModelRecord,
    RateChange,
    RateStage,
    SessionId,
)
from paramserver.server.shard.machine.commands import CheckpointOrigin
from paramserver.wire.protos import RankView


def named(models: Iterable[ModelRecord], name: str) -> ModelRecord | None:
    return next((model for model in models if model.spec.name == name and not model.loading), None)


def being_loaded(models: Iterable[ModelRecord], name: str) -> ModelRecord | None:
    """Return the model that is being loaded and will take over `name` when it is opened."""
    return next((model for model in models if model.spec.name == name and model.loading), None)


def known_as(models: Iterable[ModelRecord], name: str) -> str:
    """Return the stored name that equals `name` after Unicode normalization, or else the normalized name.

    The state machine has to compare names exactly, as older servers do, so it must not call this function. A cluster
    may therefore hold names that are not normalized.
    """
    if name.isascii():
        return name
    names = {model.spec.name for model in models}
    if name in names:
        return name
    wanted = composed(name)
    for one in names:
        if composed(one) == wanted:
            return one
    beside, separator, version = wanted.rpartition(SEPARATOR)
    return known_as(models, beside) + separator + version if separator else wanted


def new(
    model: ModelId, command: CreateModel | LoadModel, held: Mapping[GroupId, int], *, generation: int = FIRST_GENERATION
) -> ModelRecord:
    spec = command.spec
    loaded = command.loaded if isinstance(command, LoadModel) else None
    rates = loaded.rates if loaded is not None else ()
    return ModelRecord(
        model=model,
        generation=generation,
        spec=spec,
        shards=sharding.place(command.rule, spec, model, held, command.groups),
        placement_epoch=FIRST_PLACEMENT_EPOCH,
        view=RankView(FIRST_VIEW, 0, (0,) * spec.ranks),
        leases=(Lease(),) * spec.ranks,
        rates=tuple(RateChange(at + 1, step, rate, RateStage.DONE) for at, (step, rate) in enumerate(rates)),
        loaded=loaded,
    )


def load(
    models: Mapping[ModelId, ModelRecord],
    model: ModelId,
    command: LoadModel,
    session: SessionId,
    held: Mapping[GroupId, int],
) -> ModelRecord | CommandResult:
    """Return the new model to load a checkpoint into, with its initialization lease granted to `session`."""
    problems = load_problems(command.loaded)
    if problems:  # The leader checks this too. This guards against a faulty proposer.
        return refusal(Reason.INVALID, problems)
    spec = command.spec
    other = being_loaded(models.values(), spec.name)
    if other is not None:
        message = f"model {spec.name!r} is being loaded by another"
        return refusal(
            Reason.CONFLICT,
            message,
            condition=Condition.LOADING,
            holder=other.initialization.session,
            value=other.model,
        )
    before = named(models.values(), spec.name)
    if before is not None and before.spec != spec and not command.changes:
        return refusal(Reason.SPEC_MISMATCH, f"model {spec.name!r} exists with another spec", value=before.model)
    generation = FIRST_GENERATION if before is None else before.generation + 1
    made = new(model, command, held, generation=generation)
    return replace(made, initialization=InitializationLease(epoch=1, session=session))


def load_problems(loaded: CheckpointOrigin) -> str:
    """Return why the checkpoint cannot be loaded, or an empty string if it can."""
    steps = [loaded.step, *(step for step, _ in loaded.rates)]
    if any(not 0 <= step < STEP_MAX for step in steps):
        return f"step {max(steps)} is beyond any"
    if len(loaded.rates) > RATES_KEPT:
        return f"{len(loaded.rates)} changes of the learning rate, at most {RATES_KEPT}"
    if steps[1:] != sorted(set(steps[1:])):
        return "the changes of the learning rate are not in ascending order of their steps"
    return "; ".join(str(problem) for _, rate in loaded.rates for problem in rate_problems("learning_rate", rate))


def replaced(models: Mapping[ModelId, ModelRecord], opened: ModelRecord) -> ModelRecord | CommandResult | None:
    """Return the model that `opened` replaces under its name, or None if there is none."""
    if not opened.loading:
        return None
    before = named(models.values(), opened.spec.name)
    if before is not None and before.generation >= opened.generation:
        message = f"model {opened.spec.name!r} is of generation {before.generation}, loaded was {opened.generation}"
        return refusal(Reason.CONFLICT, message)
    return before


def delete(model: ModelRecord, command: DeleteModel, session: SessionId) -> CommandResult:
    if command.loading and not model.loading:
        return refusal(Reason.ALREADY_OPEN, f"model {model.spec.name!r} is open: the load is over")
    if model.loading and (not command.loading or model.initialization.session != session):
        return refusal(
            Reason.CONFLICT,
            f"model {model.spec.name!r} is being loaded",
            condition=Condition.LOADING,
            holder=model.initialization.session,
        )
    held = [rank for rank, lease in enumerate(model.leases) if lease.held]
    if held and not command.force:
        several = len(held) > 1
        ranks = ", ".join(map(str, held))
        message = f"rank{'s' * several} {ranks} of model {model.spec.name!r} {'are' if several else 'is'} held"
        return refusal(Reason.CONFLICT, message, holder=model.leases[held[0]].session)
    return CommandResult(ok=True)


def leaving(model: ModelRecord) -> DeletedModel:
    return DeletedModel(model.model, model.generation, frozenset(model.groups), model.spec.name)
