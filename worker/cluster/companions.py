"""Finds and deletes a model's companions, the internal models that hold its mean gradients and shared state.

A companion that holds shared state is called a store. `paramserver/model/companions.py` defines the companions' names.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterable

from paramserver.common.names import composed
from paramserver.errors import FailedPrecondition, NotFound
from paramserver.model.companions import INTERNAL, Companion, Internal, companion, internal
from paramserver.model.spec import SMALL_MODEL_BYTES, Mode, NonFinite, Reduction, optimizer_fields, usual_block_bytes
from paramserver.numerics.optimizers import Replace, sgd
from paramserver.worker.cluster.catalogue import Catalogue, Description, ModelSummary
from paramserver.worker.types.spec import Spec

TENSOR = "bytes"
"""The name of a store's only tensor."""


def store_spec(size: int, ranks: int) -> Spec:
    """Return the spec of a store for `size` bytes.

    Even a small store gets several blocks, so that the ranks can divide the upload among them.
    """
    return Spec(
        {TENSOR: (size // 4,)},
        Replace(),
        ranks=ranks,
        reduction=Reduction.SUM,
        non_finite=NonFinite.ALLOW,
        block_bytes=usual_block_bytes(max(size, SMALL_MODEL_BYTES) // 4, grouped=True),
        param_groups=(),
    )


def owner_of(model: Description) -> int | None:
    """Return the id of the model that owns this companion, or None if `model` is not a companion."""
    kind = internal(model.spec.name, model.spec.mode) if isinstance(model.spec.optimizer, Replace) else None
    found = companion(model.spec.name) if kind is not None and kind[1].saved_with_owner else None
    return None if found is None else found.model


def companions_in(models: Iterable[ModelSummary], name: str) -> list[Companion]:
    """Return the companions of all models that have had this name."""
    found = (companion(one.name) for one in models if optimizer_fields(one.optimizer)["kind"] == Replace.kind)
    return [one for one in found if one is not None and composed(one.owner) == composed(name)]


def stores_in(models: Iterable[ModelSummary], model: Description) -> list[Companion]:
    """Return the model's stores of shared state, newest first."""
    found = companions_in((one for one in models if one.open), model.spec.name)
    stores = (one for one in found if one.model == model.model and one.first is not None)
    return sorted(stores, key=lambda one: one.first or 0, reverse=True)


async def delete_companions(catalogue: Catalogue, model: Description, *, keep_own: bool) -> None:
    """Delete the companions of earlier models with this name. Also delete the model's own, unless `keep_own` is set."""
    if model.spec.mode is not Mode.FIXED:
        return
    for one in companions_in(await catalogue.models(), model.spec.name):
        if one.model < model.model or (one.model == model.model and not keep_own):
            with contextlib.suppress(NotFound):
                await catalogue.delete(await catalogue.describe(one.name), force=True)


async def delete_constants(
    catalogue: Catalogue,
    owner: str,
    version: Callable[[Description], Awaitable[int]],
    *,
    force: bool,
    kinds: Iterable[Internal] = INTERNAL,
) -> None:
    """Delete the owner's constant internal models, such as `NAME.buffers`. `version` returns a model's version.

    A user's own model may have such a name. A model is therefore deleted only if it is not recorded as the user's, has
    the optimizer that the adapters use for these models, and has never made a step. A model that a starting worker
    holds is kept, except with `force`.
    """
    names = {composed(f"{owner}.{kind.suffix}"): kind for kind in kinds if kind.constant}
    for one in await catalogue.models():
        if (kind := names.get(composed(one.name))) is not None:
            with contextlib.suppress(NotFound, FailedPrecondition):
                model = await catalogue.describe(one.name)
                ours = model.spec.mode is kind.mode and model.spec.optimizer == sgd(1.0) and not model.spec.param_groups
                if ours and model.spec.internal is not False and not (model.open and await version(model)):
                    await catalogue.delete(model, force=force)
