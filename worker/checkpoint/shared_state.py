"""Saves and loads a model together with its shared state (ADR 52).

Shared state is training state that is the same on all ranks. The servers keep it in a companion model, called the
store. A save must read both models at the same step. The checkpoint holds the store's bytes as one record, so it
remains a single file with a single step.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import replace

import numpy as np

from paramserver.errors import FailedPrecondition, Gone, NotFound
from paramserver.model.companions import store_of
from paramserver.model.layout import Layout
from paramserver.model.spec import Mode
from paramserver.numerics.optimizers import Replace
from paramserver.numerics.types import FLOAT
from paramserver.wire.records import Record
from paramserver.worker.checkpoint.contents import Checkpoint, initial_scalars
from paramserver.worker.checkpoint.save import PinnedTooFar, Saver
from paramserver.worker.cluster.catalogue import Catalogue, Description, PinGrant
from paramserver.worker.cluster.companions import store_spec, stores_in
from paramserver.worker.concurrency.callbacks import Progress
from paramserver.worker.concurrency.tasks import with_background
from paramserver.worker.transport.retry import Backoff, BackoffOptions

KEY = "shared"
ATTEMPTS_MAX = 12
"""The maximum number of attempts to save. Each attempt pins a step about twice as far ahead as the previous attempt."""
_BACKOFF = BackoffOptions(first_ms=25, most_ms=50)


class _Passed(Exception):
    """Training moved past the step to save before the model and its store were both pinned or read."""


async def has_shared_state(catalogue: Catalogue, model: Description) -> bool:
    if model.spec.mode is not Mode.FIXED or not model.open:
        return False
    return isinstance(model.spec.optimizer, Replace) or bool(stores_in(await catalogue.models(), model))


async def read_with_shared_state(
    catalogue: Catalogue, saver: Callable[[], Saver], model: Description, step: int | None, progress: Progress
) -> Checkpoint:
    """Read a model and its shared state, like `Saver.run_model`. `saver()` must return a new `Saver`."""
    wanted, lead = step, 0
    for _ in range(ATTEMPTS_MAX):
        try:
            pin = await catalogue.pin(model, wanted)
        except FailedPrecondition:
            if wanted is None or step is not None:
                raise
            wanted = None
            continue
        try:
            async with saver().released(model, pin):
                return await _read(catalogue, saver, model, pin, progress, exact=pin.step == step)
        except PinnedTooFar:
            wanted, lead = None, 0
        except _Passed, Gone, NotFound:
            await catalogue.check_exists(model)
            wanted, lead, step = pin.step + 2 + lead, 2 * lead + 2, None
    raise FailedPrecondition(
        f"model {model.spec.name!r} and its shared state could not be read at one step", "save it again"
    )


async def _read(
    catalogue: Catalogue,
    saver: Callable[[], Saver],
    model: Description,
    pin: PinGrant,
    progress: Progress,
    *,
    exact: bool,
) -> Checkpoint:
    async def rates() -> tuple[tuple[int, float], ...]:
        return (await catalogue.describe_again(model)).rates

    held = await _pin_store(catalogue, model, pin.step)
    async with contextlib.nullcontext() if held is None else saver().released(*held):
        renewing = [] if held is None else [saver().keep(*held)]
        reading = saver().read(model, pin, progress, rates, exact=exact, release=False)
        checkpoint = await with_background(reading, *renewing)
        backoff = Backoff(_BACKOFF)
        while True:
            arrives = held is not None and checkpoint.step == pin.step
            if held is not None and arrives and await saver().lowest_version(held[0]) >= held[1].step:
                found = await saver().read(*held, lambda _done, _total: None, rates, exact=True)
                state: tuple[int, bytes] | None = pin.step, found.weights.tobytes()
                break
            try:
                checkpoint, state = await _at_common_step(catalogue, saver(), model, checkpoint)
                break
            except _Passed, Gone:
                if not arrives:
                    raise
                await asyncio.sleep(backoff.next_s())
    if state is not None and state[0] == checkpoint.step and any(one.step < state[0] for one in checkpoint.records):
        # The ranks store their records after the weights but before the shared state, so the first read was too early.
        if len(records := await saver().records(model, checkpoint.step)) < len(checkpoint.records):
            raise _Passed
        checkpoint = replace(checkpoint, records=records)
    if isinstance(model.spec.optimizer, Replace):
        # The optimizer runs on the workers. The checkpoint can omit a partly uploaded version, because the ranks will
        # upload that version again when they resume.
        checkpoint = replace(checkpoint, unfinished=None)
    return checkpoint if state is None else replace(checkpoint, records=(*checkpoint.records, Record(KEY, 0, *state)))


async def _pin_store(catalogue: Catalogue, model: Description, step: int) -> tuple[Description, PinGrant] | None:
    """Pin the shared state of `step`, and return its store and the pin. Return None if no store covers that step."""
    store = next((one for one in stores_in(await catalogue.models(), model) if one.version(step) >= 1), None)
    if store is None:
        return None
    described = await catalogue.describe(store.name)
    try:
        pin = await catalogue.pin(described, store.version(step))
    except FailedPrecondition:
        raise _Passed from None
    if pin.step != store.version(step):
        await catalogue.release_pin(described, pin.pin)
        raise _Passed
    return described, pin


async def _at_common_step(
    catalogue: Catalogue, saver: Saver, model: Description, checkpoint: Checkpoint
) -> tuple[Checkpoint, tuple[int, bytes] | None]:
    """Return the checkpoint and the shared state from which a restart would resume.

    This is needed in two cases. In the first, the store is new. In the second, training stopped between the update of
    the model and the update of the store, so the two are at different steps.
    """
    on_workers = isinstance(model.spec.optimizer, Replace)

    async def newest() -> tuple[int, Description | None, int]:
        """Return the step, store and version of the newest complete shared state that is not after the checkpoint."""
        for store in (stores := stores_in(await catalogue.models(), model)):
            described = await catalogue.describe(store.name)
            if (version := min(store.version(checkpoint.step), await saver.lowest_version(described))) >= 1:
                return store.step(version), described, version
        if not on_workers and any(store.version(checkpoint.step) < 1 for store in stores):
            raise _Passed  # A store for later steps has replaced the store of this step.
        return 0, None, 0

    step, store, version = await newest()
    state = None if store is None else (step, (await saver.read_unpinned(store, version)).tobytes())
    if step == checkpoint.step - 1:
        # The shared state is one step behind the model, so a restart resumes at that earlier step. If the optimizer
        # runs on the workers, the weights must come from that step too. If the optimizer runs on the servers, the
        # checkpoint keeps the newer weights: the ranks repeat the last step and find that it is already applied.
        changed = replace(checkpoint, records=await saver.records(model, step))
        if on_workers:
            changed = replace(changed, step=step, weights=await saver.read_unpinned(model, step))
        if (await newest())[0] != step:  # Training has resumed, so the records of `step` may be gone.
            raise _Passed
        return changed, state
    if step < checkpoint.step and on_workers:
        raise _Passed
    return checkpoint, state


def store_in(record: Record, model: Description) -> Checkpoint:
    """Return a checkpoint that recreates the store of `model`. `record` holds the store's saved bytes."""
    size = len(record.value)
    spec = store_spec(size, model.spec.ranks).named(store_of(model.spec.name, model.model, record.step, size).name)
    weights = np.frombuffer(record.value, FLOAT, size // FLOAT.itemsize)
    return Checkpoint(spec=spec, step=1, weights=weights, scalars=initial_scalars(Layout(spec)))
