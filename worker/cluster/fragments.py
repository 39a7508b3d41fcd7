"""Resolves a name to its models: either one model, or the fragments into which a DiLoCo run splits its weights."""

from __future__ import annotations

from paramserver.common.errors import Reason
from paramserver.common.names import NAME_CHARACTERS_MAX
from paramserver.errors import FailedPrecondition, NotFound
from paramserver.model.fragments import are_fragments, fragment_name
from paramserver.model.spec import Mode
from paramserver.worker.cluster.catalogue import Catalogue, Description


async def fragments_of(catalogue: Catalogue, run: str) -> list[Description]:
    """Return the run's fragments in order, or an empty list. Call this only if no model has the name `run`."""
    found: list[Description] = []
    try:
        while len(name := fragment_name(run, len(found))) <= NAME_CHARACTERS_MAX:
            found.append(await catalogue.describe(name))
            if found[-1].spec.mode is not Mode.ROUNDS:
                break
    except NotFound:
        pass
    except FailedPrecondition as error:
        # A token for the run covers its fragments, so a model that it does not cover belongs to another job.
        if error.reason != Reason.FORBIDDEN:
            raise
    return found if are_fragments([one.spec for one in found]) else []


async def models_behind(catalogue: Catalogue, name: str) -> list[Description]:
    """Return the model with this name, or else the fragments of the run. Raises NotFound if neither exists."""
    try:
        return [await catalogue.describe(name)]
    except NotFound:
        if found := await fragments_of(catalogue, name):
            return found
        raise
