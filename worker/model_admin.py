"""The methods of `Client` that list, describe, save, load and delete whole models.

Owns what these calls check, their budgets, and when files are read and written. Invariants: a file is checked in full
before anything is asked of a server; it appears whole or not at all. Must not know: how pins and leases are kept, what
is in a file (`checkpoint/`).
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from paramserver.wire.spec import Mode
from paramserver.wire.versions import part_name
from paramserver.worker.arguments import check_version
from paramserver.worker.calls import Calls
from paramserver.worker.checkpoint import files
from paramserver.worker.checkpoint.contents import Checkpoint
from paramserver.worker.checkpoint.load import LOAD_TIMEOUT_S, Loaded, Loader
from paramserver.worker.checkpoint.save import SAVE_TIMEOUT_S, Saved, Saver
from paramserver.worker.cluster.catalogue import Catalogue, Description, ModelSummary, PinGrant, Round
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.concurrency.callbacks import Progress, reporting
from paramserver.worker.errors import CheckpointError, FailedPrecondition, NotFound, SpecMismatch
from paramserver.worker.futures import Future
from paramserver.worker.model_creation import ModelCreator
from paramserver.worker.pull.replicas import Replicas
from paramserver.worker.spec import check_name
from paramserver.worker.transport.network import Network


class ModelAdmin:
    """The part of `Client` that deals with whole models."""

    _calls: Calls
    _network: Network
    _cluster: Cluster
    _routes: Routes
    _catalogue: Catalogue
    _replicas: Replicas
    _creator: ModelCreator
    _loads: set[str]
    """Names of the models that this client is loading."""

    def models(self, *, timeout: float | None = None) -> list[ModelSummary]:
        """The cluster's models, by name. timeout: seconds. Raises Unavailable, DeadlineExceeded, Closed, Forked."""
        return self._calls.result(self._start_models(timeout))

    def _start_models(self, timeout: float | None) -> Future[list[ModelSummary]]:
        self._calls.check()
        work = self._catalogue.models()
        return self._calls.start(work, timeout, "models", lambda: self._catalogue.problem)

    def describe(self, name: str, *, timeout: float | None = None) -> Description:
        """Describe a model without opening it. timeout: seconds. Raises NotFound, DeadlineExceeded, Closed, Forked."""
        return self._calls.result(self._start_describe(name, timeout))

    def _start_describe(self, name: str, timeout: float | None) -> Future[Description]:
        self._calls.check()
        work = self._catalogue.describe(name)
        return self._calls.start(work, timeout, f"model {name!r}", lambda: self._catalogue.problem)

    def rounds(self, name: str, *, timeout: float | None = None) -> list[Round]:
        """The latest rounds of a model that is trained in rounds, up to 1000, in order: who contributed with which
        weight, who was late. timeout: seconds. Raises NotFound, DeadlineExceeded, Closed, Forked."""
        return self._calls.result(self._start_rounds(name, timeout))

    def _start_rounds(self, name: str, timeout: float | None) -> Future[list[Round]]:
        self._calls.check()

        async def work() -> list[Round]:
            return await self._catalogue.rounds(await self._catalogue.describe(name))

        return self._calls.start(work(), timeout, f"rounds of {name!r}", lambda: self._catalogue.problem)

    def save(
        self,
        name: str,
        path: str | os.PathLike[str],
        *,
        step: int | None = None,
        timeout: float = SAVE_TIMEOUT_S,
        progress: Progress | None = None,
        weights_only: bool = False,
    ) -> Saved:
        """Save a model at one step, while it is being trained: weights and buffers, the optimizer's state, the step,
        the changes of its learning rate, and the state that its ranks track.

        path: a file that ends in .safetensors or .npz. It is written completely, in place of any that was there, or not
            at all.
        step: the version to save; not a past one. None: the one that training is at. If training goes past it while the
            servers agree, a later version is saved, which the result names.
        timeout: seconds, until the file is written.
        progress: called with (bytes so far, bytes in all) on another thread; first with 0, when the servers have agreed
            to keep the version. It may be slow: figures that come meanwhile are left out. What it raises ends the call.
        weights_only: write only the weights and buffers, with tied tensors under all their names, for
            `load_state_dict(..., strict=True)`. `load` cannot resume training from such a file.

        The servers keep that version until it was read, and training goes on. Only one save of a model is possible at a
        time. The whole state is in this process's memory until it is written. Raises NotFound, InvalidArgument (the
        path; a safetensors file without that package; a name of published weights), FailedPrecondition (a step that is
        past, another save under way), CheckpointError (nothing could be written), DeadlineExceeded, Closed, Forked."""
        return self._calls.result(self._start_save(name, path, step, timeout, progress, weights_only))

    def _start_save(
        self,
        name: str,
        path: str | os.PathLike[str],
        step: int | None,
        timeout: float,
        progress: Progress | None,
        weights_only: bool = False,
    ) -> Future[Saved]:
        if step is not None:
            check_version("step", step)
        saver = self._saver()
        saver.weights_only = weights_only
        return self._start_writing(name, path, saver, lambda tell: saver.run(name, step, tell), timeout, progress)

    def _start_save_pinned(
        self,
        model: Description,
        pin: PinGrant,
        path: str | os.PathLike[str],
        timeout: float,
        progress: Progress | None,
    ) -> Future[Saved]:
        """Save a version that is pinned already, with the learning rates of `model`."""
        saver = self._saver()

        async def rates() -> tuple[tuple[int, float], ...]:
            return model.rates

        return self._start_writing(
            model.spec.name, path, saver, lambda tell: saver.read(model, pin, tell, rates), timeout, progress
        )

    def _saver(self) -> Saver:
        self._calls.check()
        return Saver(
            network=self._network,
            cluster=self._cluster,
            routes=self._routes,
            catalogue=self._catalogue,
            replicas=self._replicas,
        )

    def _start_writing(
        self,
        name: str,
        path: str | os.PathLike[str],
        saver: Saver,
        read: Callable[[Progress], Coroutine[Any, Any, Checkpoint]],
        timeout: float,
        progress: Progress | None,
    ) -> Future[Saved]:
        place = files.check_path(path, reading=False)

        async def work() -> Saved:
            checkpoint = await reporting(progress, read)
            size = await asyncio.to_thread(files.write, place, checkpoint, weights_only=saver.weights_only)
            return Saved(str(place), checkpoint.step, size)

        return self._calls.start(work(), timeout, f"saving {name!r}", saver.why)

    def load(
        self,
        path: str | os.PathLike[str],
        *,
        name: str | None = None,
        timeout: float = LOAD_TIMEOUT_S,
        progress: Progress | None = None,
    ) -> Loaded:
        """Load a checkpoint that `save` wrote. Training goes on from its step with the same bits as if it had never
        stopped.

        path: a file that ends in .safetensors or .npz. It is read and checked completely before anything is sent.
        name: the model to load it into; None: the name that it was saved under. If there is a model of that name, it
            must have the file's spec. It gets a new generation, which replaces its weights when the load is done.
        timeout: seconds, until the load is done.
        progress: called as that of `save`.

        Until then the old generation can still be trained and pulled, and both take memory on the servers. Afterwards
        handles of the old generation raise FailedPrecondition: open the model again. A load that fails, or whose
        process dies, changes nothing. Only one load of a name is possible at a time. Raises InvalidArgument (the path,
        the name), CheckpointError (the file is damaged, or is not a checkpoint), SpecMismatch (it names the tensor),
        FailedPrecondition (another load is under way), DeadlineExceeded (it may have been done all the same: `describe`
        tells the generation), Closed, Forked."""
        return self._calls.result(self._start_load(path, name, timeout, progress))

    def _start_load(
        self, path: str | os.PathLike[str], name: str | None, timeout: float, progress: Progress | None
    ) -> Future[Loaded]:
        self._calls.check()
        place = files.check_path(path, reading=True)
        if name is not None:
            check_name("name", name)
        loader = Loader(network=self._network, cluster=self._cluster, routes=self._routes, catalogue=self._catalogue)

        async def work() -> Loaded:
            checkpoint, size = await asyncio.to_thread(_read, place)
            target = name or checkpoint.spec.name
            if target in self._loads:
                raise FailedPrecondition(f"model {target!r} is being loaded by this client", "wait for that load")
            self._loads.add(target)
            try:
                while True:
                    try:
                        model = await reporting(progress, lambda tell: loader.run(checkpoint, target, tell))
                        break
                    except SpecMismatch:
                        if not await self._creator.frees(target):
                            raise
            finally:
                self._loads.discard(target)
            return Loaded(target, model.model, model.generation, checkpoint.step, size)

        return self._calls.start(work(), timeout, f"loading {str(place)!r}", loader.why)

    def _start_replace(self, checkpoint: Checkpoint, timeout: float | None) -> Future[Description]:
        """Load a checkpoint that is in memory, in place of the model of its name."""
        loader = Loader(network=self._network, cluster=self._cluster, routes=self._routes, catalogue=self._catalogue)
        name = checkpoint.spec.name
        work = loader.run(checkpoint, name, lambda _done, _total: None)
        return self._calls.start(work, timeout, f"loading weights into {name!r}", loader.why)

    def delete(self, name: str, *, force: bool = False, timeout: float | None = None) -> None:
        """Delete a model. Every server frees its memory, and the name may be used again at once.

        force: delete it even if workers hold ranks of it; their calls then raise NotFound. timeout: seconds. Raises
        NotFound, FailedPrecondition (it names the ranks that are held), DeadlineExceeded (it may have been deleted all
        the same), Closed, Forked."""
        self._calls.result(self._start_delete(name, force, timeout))

    def _start_delete(self, name: str, force: bool, timeout: float | None) -> Future[None]:
        self._calls.check()

        async def work() -> None:
            found = await self._catalogue.describe(name)
            await self._catalogue.delete(found, force=force)
            if found.spec.mode is Mode.PUBLISHED:
                with contextlib.suppress(NotFound):
                    for part in itertools.count():
                        await self._catalogue.delete(await self._catalogue.describe(part_name(name, part)), force=force)

        return self._calls.start(work(), timeout, f"deleting {name!r}", lambda: self._catalogue.problem)


def _read(path: Path) -> tuple[Checkpoint, int]:
    checkpoint = files.read(path)
    if checkpoint.spec.mode is Mode.PUBLISHED:  # loaded, it would take the place of all versions
        raise CheckpointError(
            f"{str(path)!r} was saved of the published name {checkpoint.spec.name!r}, and holds none of its weights",
            "paramserver weights mirror and paramserver backup create write those to files",
        )
    return checkpoint, path.stat().st_size
