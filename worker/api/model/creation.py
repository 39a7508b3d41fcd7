"""Opens a model by name and spec. If the model does not exist, creates it and uploads its initial values.

A model stays empty if the client that was sending its values fails. An empty model must not block its name, so a client
with a different spec may replace it. The replacing client first takes the initialization lease (the exclusive right to
send initial values). It then deletes the empty model and creates its own. The new model has a different ID, so delayed
values for the old model cannot reach it. A publisher may also create a name for its weights and leave without
publishing a version. Such a name can be reused in the same way.

Arguments are checked before a model is created, except for checks that would have to compute the initial values. This
module never deletes a model that has values or is receiving them.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from paramserver.common.listing import listed
from paramserver.common.names import composed
from paramserver.common.shell import suggested_command
from paramserver.errors import FailedPrecondition, InvalidArgument, NotFound, SpecMismatch
from paramserver.model.history import Declared, Entry
from paramserver.model.layout import Layout
from paramserver.model.ownership import needs_record
from paramserver.model.spec import Mode, ModelSpec
from paramserver.model.versions import SEPARATOR, part_name
from paramserver.numerics.optimizers.interface import decimal
from paramserver.worker.checkpoint.change import adopted, suggested
from paramserver.worker.cluster.catalogue import Catalogue, Description
from paramserver.worker.concurrency.user_threads import run_in_thread
from paramserver.worker.push.initial_values import Initial, Initializer, Replaced
from paramserver.worker.types.spec import Spec

LOOK_S = 0.5
"""How often to check whether another client, which is sending initial values, still renews its lease."""


def start_over(name: str, servers: Iterable[str]) -> str:
    """Return the part of an error hint that explains how to delete the model."""
    return f"to start over: {_delete_command(name, servers)}"


def _delete_command(name: str, servers: Iterable[str]) -> str:
    return suggested_command("model delete", name, "--servers", ",".join(servers))


def _change_of_rate(found: ModelSpec, asked: ModelSpec) -> str:
    """Explain how to change the learning rate, if the specs differ in nothing else. Otherwise, return ""."""
    old, new = found.optimizer.learning_rate, asked.optimizer.learning_rate
    changed = found.optimizer.of(found.optimizer.numbers() | {"learning_rate": new})
    groups = (changed,) if found.param_groups else ()
    if found.has_own_groups or replace(found, optimizer=changed, param_groups=groups) != asked:
        return ""
    steps = f"open it with the rate {decimal(old)} and call set_learning_rate({decimal(new)})"
    tables = ", which also scales the rates of its tables" if found.tables else ""
    return f"to change the rate and keep its training, {steps}{tables}"


def _matched(found: ModelSpec, asked: ModelSpec, *, any_blocks: bool) -> ModelSpec:
    """Return `asked` with the existing model's values for everything that the caller has not chosen."""
    matched = adopted(found, asked)
    if any_blocks:
        matched = replace(matched, block_bytes=found.block_bytes)
    return asked if matched.validate() else matched


class ModelCreator:
    """Creates the models of one client. `servers` has the addresses that the user passed, for use in hints."""

    def __init__(self, catalogue: Catalogue, servers: Iterable[str]) -> None:
        self._catalogue = catalogue
        self._servers = servers
        self._filling: dict[str, asyncio.Lock] = {}
        """One lock per model name. All calls of a client share the same initialization lease, so the lease does not
        keep two of them from sending values at once. The lock does.
        """
        self._internal: set[str] = set()
        self._cards: dict[str, str] = {}

    def declare_internal(self, name: str) -> None:
        """Record, if this client creates the model, that it belongs to the name before its last dot."""
        self._internal.add(composed(name))

    def declare_card(self, name: str, card: str) -> None:
        """Store this card with the model, if this client creates it (M7 model-card)."""
        self._cards[composed(name)] = card

    async def opened(
        self,
        spec: Spec,
        name: str,
        initial: Initial | None,
        initializer: Initializer,
        judged: Callable[[Layout], None],
        changes: tuple[Declared, ...] = (),
    ) -> Description:
        """Return the model with this name and spec, once it has its initial values.

        `judged` checks the caller's other arguments against the layout, and raises InvalidArgument before anything is
        created. This method also raises SpecMismatch, and propagates any error from `initial`. A new model already has
        the result of `changes`, so it records them.
        """
        asked = replace(spec.named(name), history=(Entry(0, changes),) if changes else ())
        asked = replace(asked, card=self._cards.get(composed(name), ""))
        if needs_record(asked):
            asked = replace(asked, internal=composed(name) in self._internal)
        try:
            judged(Layout(asked))
            if initial is not None and not callable(initial):
                await run_in_thread(lambda: _check(asked, initial))
        except InvalidArgument as problem:
            await self._refuse_unless_open(name, problem)
        while True:
            initializer.state = f"another call of this client is opening model {name!r}"
            async with self._filling.setdefault(composed(name), asyncio.Lock()):
                initializer.state = f"the servers have not yet created model {name!r}"
                described = await self._create(spec, asked)
                if initial is not None:
                    try:
                        return await initializer.run(described, initial)
                    except Replaced:
                        # Another client replaced the model. The new model may also be empty or deleted, so start again.
                        continue
            try:
                return await initializer.run(described, None)
            except Replaced as replaced:
                cause = f"model {name!r} was recreated with another spec by the client that initializes it"
                raise SpecMismatch(cause, "open it with that spec", found=replaced.found, asked=asked) from None

    async def frees(self, name: str, asked: ModelSpec | None = None) -> bool:
        """Try to free the name for another spec, by deleting an empty model. Return whether the name can be used.

        If another client has just created a model with the spec `asked`, keep that model and return True.
        """
        try:
            found = await self._catalogue.describe(name)
        except NotFound:
            return True
        if found.spec == asked:
            return True
        if found.spec.mode is Mode.PUBLISHED:
            return await self._removed_unpublished(found)
        return not found.open and not await self._removed(found)

    async def _refuse_unless_open(self, name: str, problem: InvalidArgument) -> None:
        """Raise `problem`, an error in the initial values, unless the model already has its values."""
        try:
            found = await self._catalogue.describe(name)
        except NotFound:
            raise problem from None
        if not found.open:
            raise problem

    async def _create(self, spec: Spec, wanted: ModelSpec) -> Description:
        asked = wanted
        while True:
            try:
                return await self._catalogue.create(asked)
            except NotFound:
                asked = wanted  # A client with another spec deleted the new, empty model.
            except SpecMismatch as mismatch:
                try:
                    found = await self._catalogue.describe(asked.name)
                except NotFound:
                    asked = wanted
                    continue  # The model was deleted in the meantime.
                asked = replace(asked, name=found.spec.name)  # The stored name may use another Unicode normalization.
                if (matched := _matched(found.spec, asked, any_blocks=spec.any_blocks)) != asked:
                    asked = matched
                    continue
                if found.spec.mode is Mode.PUBLISHED:
                    if await self._removed_unpublished(found):
                        asked = wanted
                        continue
                    command = _delete_command(asked.name, self._servers)
                    cause = f"the name {asked.name!r} belongs to published weights"
                    hint = f"choose another name; to free this one, which deletes all its versions: {command}"
                    raise SpecMismatch(cause, hint, found=found.spec, asked=asked) from None
                if not found.open and not (holder := await self._removed(found)):
                    asked = wanted
                    continue
                hint = f"{mismatch.hint}; {start_over(asked.name, self._servers)}"
                if change := suggested(found.spec, asked):
                    hint = f"to change it and keep its training, pass change=paramserver.{change}; or {mismatch.hint}"
                elif advice := _change_of_rate(found.spec, asked):
                    hint = f"{advice}; or {mismatch.hint}"
                if not found.open:
                    hint = f"{holder}; open the model with its own spec, or choose another name"
                raise SpecMismatch(mismatch.cause, hint, found=found.spec, asked=asked) from None

    async def _removed(self, found: Description) -> str:
        """Delete an empty model to free its name. Return "" on success, or else the reason for the failure."""
        ends_ms: float = math.inf
        try:
            while not (claim := await self._catalogue.claim_initialization(found)).granted:
                if claim.open:
                    return "it has just received its initial values"
                if claim.lease_ends_ms >= ends_ms:
                    return f"{claim.holder} is sending its initial values"
                ends_ms = claim.lease_ends_ms
                await asyncio.sleep(min(LOOK_S, ends_ms / 1000))
        except NotFound, FailedPrecondition:
            return ""  # Another client has already removed the model.
        try:
            await self._catalogue.delete(found, force=False)
        except NotFound:
            return ""
        except FailedPrecondition as error:
            return error.cause
        return ""

    async def _removed_unpublished(self, found: Description) -> bool:
        """Try to free a name that was created for published weights, and return whether it is free.

        The name is deleted only if it has no published version and no publisher.
        """
        if not found.open:
            return not await self._removed(found)
        if found.published or found.ranks[0].held or SEPARATOR in found.spec.name:
            return False
        with contextlib.suppress(NotFound):
            await self._catalogue.describe(part_name(found.spec.name, 0))
            # The weights are published in parts, and each part has its own model. Those models may hold versions, and
            # the name must not be deleted without them. Keep the name.
            return False
        try:
            with contextlib.suppress(NotFound):  # Another client may have deleted it first.
                await self._catalogue.delete(found, force=False, unpublished=True)
        except FailedPrecondition:
            return False
        return True


def _check(spec: ModelSpec, initial: Mapping[str, Any]) -> None:
    """Check the names and shapes of initial values, without reading any. Raises InvalidArgument."""
    if not isinstance(initial, dict):
        # A mapping that is not a dict may load each value from a file on access. Skip the check, so that each value is
        # loaded only once.
        return
    shapes = {tensor.name: tensor.shape for tensor in spec.tensors}
    unknown = (name for name in initial if name not in shapes)
    problems = [f"tensor {name!r}: expected a tensor of the model, received an unknown one" for name in unknown]
    for name, shape in shapes.items():
        if name not in initial:
            problems.append(f"tensor {name!r}: expected shape {shape}, received nothing")
        elif (problem := _of_array(initial[name], shape)) is not None:
            problems.append(f"tensor {name!r}: {problem}")
    if problems:
        raise InvalidArgument(f"initial: {listed(problems)}")


def _of_array(value: Any, shape: tuple[int, ...]) -> str | None:
    """Describe the problem with an initial value, or return None if it is valid.

    For arrays of libraries other than NumPy, only the shape is checked here. The type is checked when they are read.
    """
    kind = type(value).__name__
    if not hasattr(value, "shape"):
        if hasattr(value, "__dlpack__"):
            return None
        try:
            value = np.asarray(value)
        except ValueError, TypeError:  # The nested lists have different lengths, or they hold GPU arrays.
            return f"expected an array of floats, received {kind}"
        if value.dtype == object:
            return f"expected an array of floats, received {kind}"
    if tuple(value.shape) != shape:
        return f"expected shape {shape}, received shape {tuple(value.shape)}"
    if isinstance(value, np.ndarray) and value.dtype.kind in "?biucmMOSU":
        return f"expected floats, received {value.dtype}"
    return None
