"""Finds the models behind a name: one model, or the fragments of a DiLoCo run."""

from __future__ import annotations

import contextlib

from paramserver.common.names import NAME_CHARACTERS_MAX
from paramserver.model.runs import are_fragments, fragment_name
from paramserver.model.spec import Mode
from paramserver.worker.cluster.catalogue import Catalogue, Description
from paramserver.worker.errors import FailedPrecondition, NotFound


async def fragments_of(catalogue: Catalogue, run: str) -> list[Description]:
    """The fragments of the run in order, or none. The caller has found no model with the run's own name."""
    found: list[Description] = []
    with contextlib.suppress(NotFound, FailedPrecondition):  # the tokens of older servers do not cover fragments
        while len(name := fragment_name(run, len(found))) <= NAME_CHARACTERS_MAX:
            found.append(await catalogue.describe(name))
            if found[-1].spec.mode is not Mode.ROUNDS:
                break
    return found if are_fragments([one.spec for one in found]) else []


async def models_behind(catalogue: Catalogue, name: str) -> list[Description]:
    """Raises NotFound."""
    try:
        return [await catalogue.describe(name)]
    except NotFound:
        if found := await fragments_of(catalogue, name):
            return found
        raise
