"""Writes an ordinary backup from the data directories of stopped servers (ADR 87).

A first replay shows the last step that all blocks of each model reach. The groups that have passed that step are then
replayed again without the later updates. A model that cannot be saved is reported and listed in `omitted`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from paramserver.admin.backup import stored_rounds, version_file
from paramserver.admin.backup_folder import (
    BackupError,
    BackupWriter,
    Manifest,
    StoredModel,
    StoredToken,
    StoredVersion,
    WrongFolder,
)
from paramserver.admin.rescued_model import RescuedModel
from paramserver.admin.survivors import Survivors
from paramserver.consensus.core.interface import Entry
from paramserver.model.companions import Companion, companion
from paramserver.model.spec import Mode
from paramserver.model.versions import needed_together, rests_on
from paramserver.numerics.optimizers import Replace
from paramserver.server.catalogue import protos
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.state import ModelRecord
from paramserver.server.shard.machine.commands import ApplyStaged, EditRows, UpdateBlock
from paramserver.server.shard.machine.errors import MalformedCommand
from paramserver.server.shard.machine.kinds import decode
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.rank_values import PutState
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.messages import build
from paramserver.wire.records import Record
from paramserver.worker.checkpoint import files, shared_state
from paramserver.worker.cluster.catalogue import PublishedVersion, published_of, rounds_of
from paramserver.worker.errors import ParameterServerError
from paramserver.worker.publish.deltas import Delta
from paramserver.worker.publish.held import VersionCache
from paramserver.worker.publish.runs.history import History, find
from paramserver.worker.publish.runs.kept import Kept
from paramserver.worker.publish.runs.manifest import HISTORY_FORMAT, is_run, unframed
from paramserver.worker.publish.runs.reader import FileReader, read_bytes

MIXED = "add the directory of another server, or pass --mixed-steps"


class _StoppingMachine(ShardMachine):
    """Applies a log, but stops each model in `steps` at its step."""

    def __init__(self, group: int, steps: Mapping[int, int]) -> None:
        super().__init__(group)
        self._steps, self._stopped = steps, set[int]()

    def apply(self, entry: Entry) -> Any:
        with contextlib.suppress(MalformedCommand):
            command = decode(entry.payload)
            if (step := self._steps.get(command.model)) is not None:
                match command:
                    case UpdateBlock() | ApplyStaged() if command.step >= step:
                        return self._stopped.add(command.model)
                    case PutState() if command.step > step:
                        return None
                    case EditRows() if command.model in self._stopped:
                        return None
        return super().apply(entry)


class Rescue:
    """One offline backup. With `mixed`, a model is saved even if its blocks have no common step."""

    def __init__(self, paths: Sequence[str], to: BackupWriter, report: Callable[[str], None], *, mixed: bool) -> None:
        if to.manifest.files:
            raise WrongFolder(f"{str(to.folder)!r} contains an unfinished backup", "choose a new directory")
        self._to, self._report, self._mixed = to, report, mixed
        self._survivors = Survivors(paths, report)
        self._machines: dict[int, ShardMachine] = {}
        self._models: dict[int, ModelRecord] = {}

    def write(self) -> Manifest:
        """Write the backup. Raises `BackupError` or `CheckpointError`."""
        to, groups = self._to, tuple(range(1, self._survivors.data_groups + 1))
        if (catalogue := self._survivors.replay(0, partial(CatalogueMachine, groups))) is None:
            catalogue, to.omitted = CatalogueMachine(groups), ("tokens, rounds, runs and published weights",)
        for group in groups:
            self._replay(group, {})
        self._find_models(catalogue)
        trained = [one for one in self._models.values() if one.spec.mode is not Mode.PUBLISHED and not one.loading]
        steps: dict[int, int] = {}
        chosen: dict[str, ModelRecord] = {}
        for model in (one for one in trained if not _companion(one)):
            if not model.open:
                self._report(f"{model.spec.name}: skipped, because it has no values yet")
                continue
            with self._omitting(model.spec.name):
                steps |= self._steps(model)
                chosen[model.spec.name] = model  # A loaded model replaces an earlier one with its name.
        seen = {one.model: self._read(one.model).highest for one in chosen.values()}
        for group in [group for group in self._machines if self._passed(group, steps)]:
            self._replay(group, steps)
        to.begin(self._survivors.cluster, self._survivors.uuids)
        models = tuple(filter(None, (self._save(one, steps, seen[one.model]) for one in chosen.values())))
        tokens = tuple(
            StoredToken(one.token, one.digest.hex(), int(one.role), one.models, one.ends_s)
            for one in catalogue.placement.tokens.values()
        )
        made = replace(to.manifest, models=models, published=tuple(self._published()), tokens=tokens)
        if not made.files:
            raise BackupError("no model could be saved", "keep the directories, and see the lines above")
        to.put(replace(made, lock_token=catalogue.locks.last_token))
        return to.finish()

    def _replay(self, group: int, steps: Mapping[int, int]) -> None:
        self._machines.pop(group, None)  # Free the memory first.
        if (machine := self._survivors.replay(group, partial(_StoppingMachine, group, steps))) is not None:
            self._machines[group] = machine

    def _passed(self, group: int, steps: Mapping[int, int]) -> bool:
        shards = [(one, steps[model]) for model, one in self._machines[group].shards.items() if model in steps]
        return any(max([one.highest_version, *(r.step for r in one.values.records)]) > step for one, step in shards)

    def _find_models(self, catalogue: CatalogueMachine) -> None:
        """List the models of the metadata group, and those that only the data groups know because it is behind."""
        models = dict(catalogue.models)
        for info in (one.info for machine in self._machines.values() for one in machine.shards.values()):
            model, generation, spec = info.create.model, info.create.generation, info.create.spec
            if info.is_open and (model in models or model >= catalogue._next_model):
                known = models.get(model) or ModelRecord(
                    model=model,
                    generation=generation,
                    spec=spec,
                    shards=(),
                    placement_epoch=0,
                    view=info.view,
                    leases=(),
                )
                models[model] = replace(known, open=True)
        self._models = dict(sorted(models.items()))

    def _read(self, model: int) -> RescuedModel:
        return RescuedModel(self._models[model], self._machines.values())

    @contextlib.contextmanager
    def _omitting(self, name: str) -> Iterator[None]:
        try:
            yield
        except (BackupError, ParameterServerError) as error:
            self._report(f"{name}: NOT INCLUDED, because {error.cause}; {error.hint}")
            self._to.omitted += (name,)

    def _stores(self, model: ModelRecord) -> list[tuple[int, Companion]]:
        """Return the internal models that hold the ranks' shared state, newest first."""
        found = ((one.model, _companion(one)) for one in reversed(self._models.values()) if one.open)
        return [(number, one) for number, one in found if one and one.model == model.model and one.first is not None]

    def _steps(self, model: ModelRecord) -> dict[int, int]:
        """Return the versions at which to save a model and its shared state, by model id."""
        step = self._read(model.model).lowest
        for number, store in self._stores(model):
            with contextlib.suppress(BackupError):
                if (version := min(store.version(step), self._read(number).lowest)) >= 1:
                    return {model.model: store.step(version) if _on_workers(model) else step, number: version}
        return {} if model.spec.mode.asynchronous else {model.model: 0 if _on_workers(model) and step == 1 else step}

    def _save(self, model: ModelRecord, steps: Mapping[int, int], seen: int) -> StoredModel | None:
        name, found, stores = model.spec.name, self._read(model.model), self._stores(model)
        step = steps.get(model.model, found.lowest)
        shared = [
            Record(shared_state.KEY, 0, store.step(steps[number]), self._read(number).weights(steps[number]).tobytes())
            for number, store in stores
            if number in steps and self._read(number).has(steps[number])
        ]
        note = f"; parts of later steps, up to version {seen}, are incomplete" * (seen > step and model.model in steps)
        problem = "" if found.has(step) else f"its parts are at versions {found.lowest} to {found.highest}"
        needs_state = (_on_workers(model) and step > 0) or any(store.version(step) > 1 for _, store in stores)
        if needs_state and not (shared and shared[0].step >= step - 1):
            problem = problem or f"the ranks' shared state of step {step} did not survive"
        if problem:
            if not self._mixed:
                with self._omitting(name):
                    raise BackupError(problem, MIXED)
                return None
            step, note = found.highest, f"; MIXED STEPS: {problem}"
        checkpoint = found.checkpoint(step, shared[0].step if shared and not problem else step, self._to.folder)
        file = f"model-{model.model}.npz"
        files.write(self._to.folder / file, replace(checkpoint, records=(*checkpoint.records, *shared)))
        self._report(f"{name}: version {step}{note}")
        rounds = stored_rounds(rounds_of([build(pb.RoundRecord, one) for one in model.rounds], model.spec), step)
        return StoredModel(name, model.model, model.generation, step, self._to.stored(file), rounds, checkpoint.rates)

    def _published(self) -> Iterator[StoredVersion]:
        """Save the versions that `backup create` would save. If the newest is incomplete, try the previous one."""
        names = {one.spec.name: published_of(protos.from_model(one)) for one in self._models.values() if one.published}
        heads = {name: versions[-1].version for name, versions in names.items()}
        for name, versions in names.items():
            found: list[StoredVersion] = []
            for at, one in reversed(list(enumerate(versions))):
                if found and (is_run([one]) or not (one.weights or one.version in needed_together(heads, name))):
                    continue
                data = None
                with self._omitting(f"{name} version {one.version}"):
                    data = self._run(name, one) if is_run([one]) else self._weights(versions, at)
                if data is not None:
                    stored = self._to.write(version_file(one), data)
                    found.append(StoredVersion(name, one.epoch, one.version, one.digest.hex(), stored))
                    self._report(f"{name}: published version {one.version}")
            yield from reversed(found)

    def _weights(self, versions: Sequence[PublishedVersion], at: int) -> memoryview:
        if (start := rests_on(versions, at)) is None:
            raise BackupError("the version that it is based on is gone", "use another version")
        cache, base = VersionCache(), versions[start]
        cache.whole(self._read(base.weights).weights(), base.size, base.digest)
        for one in versions[start + 1 : at + 1]:
            delta = Delta(self._read(one.delta).weights().view(np.uint8)[: one.delta_size])
            if not cache.lead_on([delta], one.size, one.digest):
                raise BackupError("its deltas do not match its digest", "use another version")
        return cache.taken(versions[at].size).raw.data

    def _run(self, name: str, version: PublishedVersion) -> memoryview:
        data = self._read(version.weights).weights().view(np.uint8).data
        if (fields := unframed(data, version.digest))["format"] != HISTORY_FORMAT:
            return data
        history = History.of(fields)
        storage = Kept(name, history.versions, history).in_storage(None).files
        return asyncio.run(read_bytes(FileReader(storage, find(name, history.versions, version.version)))).data


def _on_workers(model: ModelRecord) -> bool:
    return isinstance(model.spec.optimizer, Replace) and model.spec.mode is Mode.FIXED


def _companion(model: ModelRecord) -> Companion | None:
    return companion(model.spec.name) if _on_workers(model) else None
