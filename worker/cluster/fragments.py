"""Resolves a name to its models: either one model, or the fragments into which a DiLoCo run splits its weights."""

from __future__ import annotations

import contextlib

from paramserver.common.names import NAME_CHARACTERS_MAX
from paramserver.model.fragments import are_fragments, fragment_name
from paramserver.model.spec import Mode
from paramserver.worker.cluster.catalogue import Catalogue, Description
from paramserver.worker.errors import FailedPrecondition, NotFound


async def fragments_of(catalogue: Catalogue, run: str) -> list[Description]:
    """Return the run's fragments in order, or an empty list. Call this only if no model has the name `run`."""
    found: list[Description] = []
    # If the access token is limited to the run's name, older servers deny access to the run's fragments. Treat that
    # like a fragment that does not exist.
    with contextlib.suppress(NotFound, FailedPrecondition):
        while len(name := fragment_name(run, len(found))) <= NAME_CHARACTERS_MAX:
            found.append(await catalogue.describe(name))
            if found[-1].spec.mode is not Mode.ROUNDS:
                break
    return found if are_fragments([one.spec for one in found]) else []


async def models_behind(catalogue: Catalogue, name: str) -> list[Description]:
    """Return the model with this name, or else the fragments of the run. Raises NotFound if neither exists."""
    try:
        return [await catalogue.describe(name)]
    except NotFound:
        if found := await fragments_of(catalogue, name):
            return found
        raise
