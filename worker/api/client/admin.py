"""The methods of `Client` that list, describe, save, load and delete models.

A load verifies the complete file before it contacts a server. A save replaces the file atomically. The file format and
the transfer of a checkpoint are implemented in `checkpoint/`.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import logging
import os
import tempfile
from collections.abc import Callable, Coroutine, Mapping
from pathlib import Path
from typing import Any

from paramserver.common.conditions import BUSY
from paramserver.errors import CheckpointError, FailedPrecondition, Gone, InvalidArgument, NotFound, SpecMismatch
from paramserver.model.fragments import fragment_name
from paramserver.model.replacement import Replacement
from paramserver.model.spec import Mode
from paramserver.model.versions import part_name, state_name
from paramserver.worker.api.arguments import check_version
from paramserver.worker.api.model.creation import ModelCreator
from paramserver.worker.checkpoint import files
from paramserver.worker.checkpoint.change_copy import divide
from paramserver.worker.checkpoint.contents import Checkpoint, check_new_weights, overflow_warning
from paramserver.worker.checkpoint.fragments import name_of
from paramserver.worker.checkpoint.load import LOAD_TIMEOUT_S, Loaded, Loader
from paramserver.worker.checkpoint.save import SAVE_TIMEOUT_S, Saved, Saver
from paramserver.worker.checkpoint.shared_state import has_shared_state, read_with_shared_state
from paramserver.worker.checkpoint.tables import with_max_rows
from paramserver.worker.cluster.catalogue import PIN_RETRY_S, Catalogue, Description, ModelSummary, PinGrant, Round
from paramserver.worker.cluster.companions import delete_companions, delete_constants
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.cluster.fragments import models_behind
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.concurrency.callbacks import Progress, reporting
from paramserver.worker.concurrency.calls import Calls
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.pull.replicas import ReplicaChooser
from paramserver.worker.tables.edits import RowEditor
from paramserver.worker.transport.network import Network
from paramserver.worker.types.spec import check_name


class ModelAdmin:
    """The base class that gives `Client` its methods for managing models."""

    _calls: Calls
    _network: Network
    _cluster: Cluster
    _routes: Routes
    _catalogue: Catalogue
    _replicas: ReplicaChooser
    _creator: ModelCreator
    _loads: set[str]
    """Names of the models that this client is loading."""

    def models(self, *, timeout: float | None = None) -> list[ModelSummary]:
        """List the cluster's models, sorted by name.

        Args:
            timeout: Seconds. The default is the client's timeout.

        Raises:
            Unavailable: The metadata group is not available.
            DeadlineExceeded: The call timed out.
        """
        return self._calls.result(self._start_models(timeout))

    def _start_models(self, timeout: float | None) -> Future[list[ModelSummary]]:
        self._calls.check()
        work = self._catalogue.models()
        return self._calls.start(work, timeout, "models", lambda: self._catalogue.problem)

    def describe(self, name: str, *, timeout: float | None = None) -> Description:
        """Describe a model without opening it.

        Args:
            name: The model's name.
            timeout: Seconds. The default is the client's timeout.

        Raises:
            NotFound: The model does not exist.
            DeadlineExceeded: The call timed out.
        """
        return self._calls.result(self._start_describe(name, timeout))

    def _start_describe(self, name: str, timeout: float | None) -> Future[Description]:
        self._calls.check()
        work = self._catalogue.describe(name)
        return self._calls.start(work, timeout, f"model {name!r}", lambda: self._catalogue.problem)

    def fragments(self, name: str, *, timeout: float | None = None) -> list[Description]:
        """Describe the fragments of a DiLoCo run, each of which is stored as a separate model.

        Args:
            name: The name of the run, or of an ordinary model.
            timeout: Seconds. The default is the client's timeout.

        Returns:
            The fragments in order. For an ordinary model, the list contains only that model.

        Raises:
            NotFound: No model or run has this name.
        """
        return self._calls.result(self._start_fragments(name, timeout))

    def _start_fragments(self, name: str, timeout: float | None) -> Future[list[Description]]:
        self._calls.check()
        work = models_behind(self._catalogue, name)
        return self._calls.start(work, timeout, f"model {name!r}", lambda: self._catalogue.problem)

    def rounds(self, name: str, *, timeout: float | None = None) -> list[Round]:
        """List the latest 1,000 rounds of a model that is trained in rounds.

        Args:
            name: The model's name.
            timeout: Seconds. The default is the client's timeout.

        Returns:
            The rounds in order, each with its contributors, their weights, and the members that were late.

        Raises:
            NotFound: The model does not exist.
            DeadlineExceeded: The call timed out.
        """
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
        """Save a checkpoint of one step while training continues.

        The file contains the weights, buffers, optimizer state, step, learning rate changes and the ranks' tracked
        state. Models above 256 MiB and the rows of tables are not held in memory. They pass through temporary files
        next to `path`, which need as much space again. Saves of one model take turns.

        Args:
            name: The model's name.
            path: A file name that ends in `.safetensors` or `.npz`. The file is replaced atomically.
            step: The version to save, which must not be in the past. The default is the current one. If training moves
                past that version before the servers have agreed to keep it, a later version is saved.
            timeout: Seconds until the file must be written. The default is 600.
            progress: A callback that runs on another thread. Its arguments are the bytes received so far and the total.
                The first call reports 0 bytes, once the servers have agreed to keep the version. Progress reports are
                skipped while the callback runs. If it raises, the save ends.
            weights_only: Write only weights and buffers, with tied tensors under all their names, for
                `load_state_dict(..., strict=True)`. `load` cannot resume from such a file. A table is exported as
                `tables/NAME/keys` and `tables/NAME/weights`, which `initial_rows` can import.

        Returns:
            The path, the saved step and the file's size.

        Raises:
            NotFound: The model does not exist.
            InvalidArgument: The path is invalid, `safetensors` is not installed, or the name belongs to published
                weights.
            FailedPrecondition: The step is in the past, or four other models are being saved.
            CheckpointError: The file could not be written.
            DeadlineExceeded: The call timed out.
        """
        return self._calls.result(self._start_save(name, path, step, timeout, progress, weights_only))

    def _start_save(
        self,
        name: str,
        path: str | os.PathLike[str],
        step: int | None,
        timeout: float,
        progress: Progress | None,
        weights_only: bool = False,
        first: Callable[[], Coroutine[Any, Any, None]] | None = None,
    ) -> Future[Saved]:
        """`first` is awaited before the model is read."""
        if step is not None:
            check_version("step", step)
        savers, directory = [self._saver()], Path(os.path.expanduser(path)).parent

        def saver() -> Saver:
            savers.append(made := self._saver())
            made.weights_only, made.directory = weights_only, directory
            return made

        async def read(tell: Progress) -> list[Checkpoint]:
            if first is not None:
                await first()
            fragments = []
            for model in await models_behind(self._catalogue, name):
                if not weights_only and await has_shared_state(self._catalogue, model):
                    fragments.append(await read_with_shared_state(self._catalogue, saver, model, step, tell))
                else:
                    fragments.append(await saver().run(model.spec.name, step, tell))
            return fragments

        return self._start_writing(name, path, read, lambda: savers[-1].why(), timeout, progress, weights_only)

    def _start_save_pinned(
        self,
        model: Description,
        pin: PinGrant,
        path: str | os.PathLike[str],
        timeout: float,
        progress: Progress | None,
    ) -> Future[Saved]:
        """Save a version that the servers already retain, and include the learning rates of `model`.

        `pin` is the grant under which the servers keep that version.
        """
        saver = self._saver()
        saver.directory = Path(os.path.expanduser(path)).parent

        async def rates() -> tuple[tuple[int, float], ...]:
            return model.rates

        async def read(tell: Progress) -> list[Checkpoint]:
            return [await saver.read(model, pin, tell, rates)]

        return self._start_writing(model.spec.name, path, read, saver.why, timeout, progress)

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
        read: Callable[[Progress], Coroutine[Any, Any, list[Checkpoint]]],
        why: Callable[[], str],
        timeout: float,
        progress: Progress | None,
        weights_only: bool = False,
    ) -> Future[Saved]:
        place = files.check_path(path, reading=False)

        async def work() -> Saved:
            fragments = await reporting(progress, read)
            size = await asyncio.to_thread(files.write, place, *fragments, weights_only=weights_only)
            return Saved(str(place), min(one.step for one in fragments), size)

        return self._calls.start(work(), timeout, f"saving {name!r}", why, is_checkpoint=True)

    def load(
        self,
        path: str | os.PathLike[str],
        *,
        name: str | None = None,
        timeout: float = LOAD_TIMEOUT_S,
        progress: Progress | None = None,
        max_rows: Mapping[str, int] | None = None,
        replace: bool = False,
        force: bool = False,
    ) -> Loaded:
        """Load a checkpoint that `save` wrote. Training resumes from its step with bit-identical results.

        An existing model of that name is replaced only with `replace=True`, unless it is unused: it has no tables, is
        at step 0, and has never had a worker.

        The replacement is atomic. During the load, the old generation can still be pulled, and both generations use
        memory on the servers. After the load, handles of the old generation raise `FailedPrecondition`, so open the
        model again. A failed load changes nothing. Each name allows one load at a time.

        Args:
            path: A file name that ends in `.safetensors` or `.npz`. The file is verified before anything is sent.
            name: The model to load into. The default is the name in the file.
            timeout: Seconds until the load must be complete. The default is 600.
            progress: As in `save`.
            max_rows: Higher row limits, by table. If the model exists, each of its tables gets the higher of its
                current limit and the loaded limit. This happens even if the load fails.
            replace: Replace the existing model, and so delete its training. Like `delete`, this needs the admin role,
                and fails while workers hold ranks.
            force: With `replace`, replace the model even if workers hold ranks.

        Returns:
            The model's name, ID, generation and step, and the file's size.

        Raises:
            InvalidArgument: The path, the name or `max_rows` is invalid, or `force` is set without `replace`.
            CheckpointError: The file is corrupt or is not a checkpoint.
            SpecMismatch: The existing model has a different spec.
            FailedPrecondition: The existing model may not be replaced, or another load is running.
            DeadlineExceeded: The call timed out. The load may have succeeded; `describe` reports the generation.
        """
        return self._calls.result(self._start_load(path, name, timeout, progress, max_rows, replace, force))

    def _start_load(
        self,
        path: str | os.PathLike[str],
        name: str | None,
        timeout: float,
        progress: Progress | None,
        max_rows: Mapping[str, int] | None = None,
        replace: bool = False,
        force: bool = False,
    ) -> Future[Loaded]:
        self._calls.check()
        allowed = _replacement(replace=replace, force=force)
        place = files.check_path(path, reading=True)
        if name is not None:
            check_name("name", name)
        loader = Loader(network=self._network, cluster=self._cluster, routes=self._routes, catalogue=self._catalogue)

        async def load(checkpoint: Checkpoint, target: str) -> Description:
            # A fragment stays one under any name. The record of any other model is valid only for its saved name.
            if target != checkpoint.spec.name and target == name:
                checkpoint = dataclasses.replace(checkpoint, spec=dataclasses.replace(checkpoint.spec, internal=None))
            while True:
                try:
                    return await reporting(
                        progress, lambda tell: loader.run(checkpoint, target, tell, replacement=allowed)
                    )
                except SpecMismatch:
                    if not await self._creator.frees(target):
                        raise

        async def work() -> Loaded:
            fragments, size = await asyncio.to_thread(_read, place)
            if max_rows is not None:
                fragments = [
                    dataclasses.replace(one, spec=with_max_rows(one.spec, max_rows, rebucket=True)) for one in fragments
                ]
            target = name or name_of(fragments)
            if target in self._loads:
                raise FailedPrecondition(f"model {target!r} is being loaded by this client", "wait for that load")
            self._loads.add(target)
            try:
                targets = await self._targets(target, fragments)
                first, *_ = [await load(*pair) for pair in zip(fragments, targets, strict=True)]
            finally:
                self._loads.discard(target)
            await delete_companions(self._catalogue, first, keep_own=True)
            return Loaded(target, first.model, first.generation, min(one.step for one in fragments), size)

        return self._calls.start(work(), timeout, f"loading {str(place)!r}", loader.why)

    async def _targets(self, name: str, fragments: list[Checkpoint]) -> list[str]:
        """Return the names of the models to load into. Raises SpecMismatch if the existing fragments differ."""
        targets = [fragment_name(name, index) for index in range(len(fragments))] if len(fragments) > 1 else [name]
        with contextlib.suppress(NotFound):
            there = [one.spec for one in await models_behind(self._catalogue, name)]
            asked = [dataclasses.replace(one.spec, name=target) for one, target in zip(fragments, targets, strict=True)]
            if max(len(there), len(asked)) > 1 and there != asked:
                raise SpecMismatch(
                    f"the {len(there)} fragments of {name!r} do not match the {len(asked)} of the checkpoint",
                    "load it under another name, or delete the existing model first",
                    found=there[0],
                    asked=asked[0],
                )
        return targets

    def _read_dense(self, name: str, step: int, timeout: float | None) -> Checkpoint:
        """Read the weights and the optimizer state of `step`, without tables. Wait for any other save to finish.

        An asynchronous model is read at its newest state. Raises FailedPrecondition if the model is at another step.
        """
        saver = self._saver()
        saver.directory = Path(tempfile.gettempdir())

        async def nothing(*_: object) -> tuple[()]:
            return ()

        async def work() -> Checkpoint:
            model = await self._catalogue.describe(name)
            exact = not model.spec.mode.asynchronous
            saver.read_table = nothing if model.spec.tables else None
            while True:
                if exact and (version := await saver.lowest_version(model)) != step:
                    raise Gone(f"the servers are at step {version}", version=version)
                try:
                    pin = await self._catalogue.pin(model, step if exact else None, wait=False)
                    break
                except FailedPrecondition as error:
                    if error.condition not in BUSY:
                        raise
                await asyncio.sleep(PIN_RETRY_S)
            if exact and pin.step != step:
                await self._catalogue.release_pin(model, pin.pin)
                raise Gone(f"the servers have begun to apply step {step}", version=pin.step)
            return await saver.read(model, pin, lambda _done, _total: None, nothing, exact=True)

        return self._calls.result(self._calls.start(work(), timeout, f"the optimizer state of {name!r}", saver.why))

    def _start_replace(self, checkpoint: Checkpoint, timeout: float | None) -> Future[Description]:
        """Load an in-memory checkpoint over a model that has made no step, and in which this client holds a rank."""
        check_new_weights(checkpoint)
        loader = Loader(network=self._network, cluster=self._cluster, routes=self._routes, catalogue=self._catalogue)
        name = checkpoint.spec.name
        work = loader.run(checkpoint, name, lambda _done, _total: None, replacement=Replacement.OWN)
        return self._calls.start(work, timeout, f"loading weights into {name!r}", loader.why)

    def grow(self, name: str, max_rows: Mapping[str, int], *, timeout: float | None = None) -> Description:
        """Raise the row limits of a model's tables. Training pauses only while the servers copy the rows.

        Opening the model with a larger `max_rows` has the same effect.

        Args:
            name: The model's name.
            max_rows: The new limits, by table. A table keeps a limit that is higher already.
            timeout: Seconds. The default is the client's timeout.

        Returns:
            The model, once every data group has the new limits.

        Raises:
            NotFound: The model does not exist.
            InvalidArgument: A table does not exist, a limit is invalid, or the rows would not fit in memory.
            SpecMismatch: A server runs an older version, or the model has no initial values yet.
            DeadlineExceeded: The call timed out.
        """
        return self._calls.result(self._start_grow(name, max_rows, timeout))

    def _start_grow(self, name: str, max_rows: Mapping[str, int], timeout: float | None) -> Future[Description]:
        self._calls.check()

        async def work() -> Description:
            spec = (await self._catalogue.describe(name)).spec
            return await self._catalogue.create(with_max_rows(spec, max_rows, at_least=True))

        return self._calls.start(work(), timeout, f"growing {name!r}", lambda: self._catalogue.problem)

    def divide(self, name: str, *, timeout: float = LOAD_TIMEOUT_S) -> Description:
        """Divide a model's tables again, into as many parts as a new model would get.

        Use this after the cluster has grown. A model usually gets one part per server that can lead. A small model, or
        one with many asynchronous workers, may get fewer parts. A model that would not fit into memory otherwise gets
        more.

        The model's workers must be stopped. The call copies the model into its next generation, and spools the rows in
        the temporary directory. If it is interrupted, the model stays as it was. Training resumes bit-identically.

        Args:
            name: The model's name.
            timeout: Seconds.

        Returns:
            The new generation of the model.

        Raises:
            NotFound: The model does not exist.
            RankTaken: A worker of the model is still running.
            FailedPrecondition: The model has no tables, or it was used or edited during the call.
            DeadlineExceeded: The call timed out. The model has either its old or its new parts.
        """
        return self._calls.result(self._start_divide(name, timeout))

    def _start_divide(self, name: str, timeout: float) -> Future[Description]:
        self._calls.check()
        editor = RowEditor(self._network, self._cluster, self._routes, self._catalogue)

        async def work() -> Description:
            return await divide(editor, self._saver, await self._catalogue.describe(name))

        return self._calls.start(work(), timeout, f"dividing {name!r}", lambda: self._catalogue.problem)

    def delete(self, name: str, *, force: bool = False, timeout: float | None = None) -> None:
        """Delete a model and its internal models. The servers free the memory, and the name is available immediately.

        Args:
            name: The model's name.
            force: Delete the model even if workers hold ranks. Their calls then raise `NotFound`.
            timeout: Seconds. The default is the client's timeout.

        Raises:
            NotFound: The model does not exist.
            FailedPrecondition: Workers hold ranks of the model.
            DeadlineExceeded: The call timed out. The model may have been deleted.
        """
        self._calls.result(self._start_delete(name, force, timeout))

    def _start_delete(self, name: str, force: bool, timeout: float | None) -> Future[None]:
        self._calls.check()

        saver = self._saver()

        async def work() -> None:
            *fragments, found = await models_behind(self._catalogue, name)
            for model in (found, *reversed(fragments)):
                await self._catalogue.delete(model, force=force)
            await delete_companions(self._catalogue, found, keep_own=False)
            if found.spec.mode is not Mode.PUBLISHED:
                await delete_constants(self._catalogue, name, saver.lowest_version, force=force)
            if found.spec.mode is Mode.PUBLISHED:
                with contextlib.suppress(NotFound):
                    # Without the weights, a publisher that still holds this part can no longer complete a version.
                    await self._catalogue.delete(await self._catalogue.describe(state_name(name)), force=True)
                with contextlib.suppress(NotFound):
                    for part in itertools.count():
                        await self._catalogue.delete(await self._catalogue.describe(part_name(name, part)), force=force)

        return self._calls.start(work(), timeout, f"deleting {name!r}", lambda: self._catalogue.problem)


def _replacement(*, replace: bool, force: bool) -> Replacement:
    if force and not replace:
        raise InvalidArgument("force=True has no effect without replace=True", "pass both to replace a model in use")
    if not replace:
        return Replacement.UNUSED
    return Replacement.ANY if force else Replacement.UNHELD


def _read(path: Path) -> tuple[list[Checkpoint], int]:
    fragments = files.read_all(path)
    checkpoint = fragments[0]
    if checkpoint.spec.mode is Mode.PUBLISHED:  # Loading this file would replace all published versions.
        raise CheckpointError(
            f"{str(path)!r} was saved from the published name {checkpoint.spec.name!r} and contains no weights",
            "to save published weights, use paramserver weights mirror or paramserver backup create",
        )
    for warning in filter(None, map(overflow_warning, fragments)):
        logging.getLogger("paramserver").warning("%s", warning)
    return fragments, path.stat().st_size
