"""Writes an ordinary backup from the data directories of stopped servers.

A first replay shows the last moment that all groups of each model reach. The groups that have passed that moment are
then replayed again without the later changes. A model without such a state is reported and listed in `omitted`, unless
the operator accepts mixed steps (W11 rescued-state-existed).

The replay includes entries beyond the stored commit index, because that index is only a hint. Forcing a new cluster
from one survivor, as etcd does, would write to the last copy, and would split the cluster if the other servers return.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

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
from paramserver.admin.rescue_limits import CommonMoment, NoCommonMoment
from paramserver.admin.rescue_replay import Edit, Limit, Push, ReplayedGroup
from paramserver.admin.rescued_model import RescuedModel
from paramserver.admin.survivors import Survivors
from paramserver.errors import ParameterServerError
from paramserver.model.companions import Companion, companion
from paramserver.model.fragments import fragmented_runs
from paramserver.model.spec import Mode
from paramserver.model.versions import needed_together, rests_on
from paramserver.numerics.optimizers import Replace
from paramserver.server.catalogue import protos
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.state import ModelRecord
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.messages import build
from paramserver.wire.records import Record
from paramserver.worker.checkpoint import files, shared_state
from paramserver.worker.checkpoint.contents import Checkpoint
from paramserver.worker.cluster.catalogue import PublishedVersion, published_of, rounds_of
from paramserver.worker.publish.deltas import Delta
from paramserver.worker.publish.held import VersionCache
from paramserver.worker.publish.runs.history import History, find
from paramserver.worker.publish.runs.kept import Kept
from paramserver.worker.publish.runs.manifest import HISTORY_FORMAT, is_run, unframed
from paramserver.worker.publish.runs.reader import FileReader, read_bytes

MIXED = "add the directory of another server, or pass --mixed-steps"


class Rescue:
    """One offline backup. With `mixed`, a model is saved even if its groups have no state in common."""

    def __init__(self, paths: Sequence[str], to: BackupWriter, report: Callable[[str], None], *, mixed: bool) -> None:
        if to.manifest.files:
            raise WrongFolder(f"{str(to.folder)!r} contains an unfinished backup", "choose a new directory")
        self._to, self._report, self._mixed = to, report, mixed
        self._survivors = Survivors(paths, report)
        self._machines: dict[int, ReplayedGroup] = {}
        self._models: dict[int, ModelRecord] = {}
        self._limits: dict[int, Limit] = {}
        self._notes: dict[int, str] = {}
        """What each model's limit leaves out."""
        self._problems: dict[int, str] = {}
        """Why a model has no exact state. Like the limits and the notes, this is keyed by model id."""

    def write(self) -> Manifest:
        """Write the backup. Raises `BackupError` or `CheckpointError`."""
        to, groups = self._to, tuple(range(1, self._survivors.data_groups + 1))
        if (catalogue := self._survivors.replay(0, partial(CatalogueMachine, groups))) is None:
            catalogue, to.omitted = CatalogueMachine(groups), ("tokens, rounds, runs and published weights",)
            self._report("the metadata group did not survive, so fencing tokens may repeat after a restore")
        self._replay(groups, {})
        self._find_models(catalogue)
        to.begin(self._survivors.cluster, self._survivors.uuids, rescued=True)
        models = self._save_models()
        tokens = tuple(
            StoredToken(one.token, one.digest.hex(), int(one.role), one.models, one.ends_s)
            for one in catalogue.placement.tokens.values()
        )
        made = replace(to.manifest, models=models, published=tuple(self._published()), tokens=tokens)
        if not made.files:
            raise BackupError("no model could be saved", "keep the directories, and see the lines above")
        to.put(replace(made, lock_token=catalogue.locks.last_token))
        return to.finish()

    def _replay(self, groups: Iterable[int], limits: Mapping[int, Limit]) -> None:
        for group in groups:
            self._machines.pop(group, None)  # Free the memory first.
            if (machine := self._survivors.replay(group, partial(ReplayedGroup, group, limits))) is not None:
                self._machines[group] = machine

    def _passed(self, group: int) -> bool:
        return any(self._machines[group].has_passed(model, limit) for model, limit in self._limits.items())

    def _find_models(self, catalogue: CatalogueMachine) -> None:
        """List the models of the metadata group, and those that only the data groups know because it is behind."""
        models = dict(catalogue.models)
        for info in (one.info for machine in self._machines.values() for one in machine.shards.values()):
            model, generation, spec = info.create.model, info.create.generation, info.create.spec
            if info.is_open and (model in models or model >= catalogue.next_model):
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

    def _omit(self, name: str, cause: str, hint: str) -> None:
        self._report(f"{name}: NOT INCLUDED, because {cause}; {hint}")
        self._to.omitted += (name,)

    @contextlib.contextmanager
    def _omitting(self, name: str) -> Iterator[None]:
        try:
            yield
        except (BackupError, ParameterServerError) as error:
            self._omit(name, error.cause, error.hint)

    # --- choosing the state of each trained model

    def _surviving_models(self) -> list[ModelRecord]:
        """Return the trained models of which every group has survived, and report the others."""
        found: dict[str, ModelRecord] = {}
        for model in self._models.values():
            if model.spec.mode is Mode.PUBLISHED or model.loading or _companion(model):
                continue
            if not model.open:
                self._report(f"{model.spec.name}: skipped, because it has no values yet")
                continue
            with self._omitting(model.spec.name):
                self._read(model.model)
                found[model.spec.name] = model  # A loaded model replaces an earlier one with its name.
        return list(found.values())

    def _last_steps(self, models: Sequence[ModelRecord]) -> dict[str, int]:
        """Return the last complete step of each model, by name.

        The fragments of a DiLoCo run take turns, so they all stop at the first missing turn (E11 one-schedule).
        """
        steps = {model.spec.name: self._read(model.model).lowest for model in models}
        for fragments in fragmented_runs(model.spec for model in models).values():
            count = len(fragments)
            missing_turn = min(steps[spec.name] * count + index for index, spec in enumerate(fragments))
            for index, spec in enumerate(fragments):
                steps[spec.name] = len(range(index, missing_turn, count))
        return steps

    def _stores(self, model: ModelRecord) -> list[tuple[int, Companion]]:
        """Return the internal models that hold the ranks' shared state, newest first."""
        found = ((one.model, _companion(one)) for one in reversed(self._models.values()) if one.open)
        return [(number, one) for number, one in found if one and one.model == model.model and one.first is not None]

    def _limit_shared_state(self, model: ModelRecord, step: int) -> int:
        """Stop the model's shared state at `step` or earlier. Return the step at which to save the model itself."""
        for number, store in self._stores(model):
            with contextlib.suppress(BackupError):
                version = min(store.version(step), self._read(number).lowest)
                if version >= 1:
                    self._limits[number] = Limit(version)
                    return store.step(version) if _on_workers(model) else step
        # Without the optimizer's state after the first step, the ranks must repeat that step.
        return 0 if _on_workers(model) and step == 1 else step

    def _limit(self, model: ModelRecord, last_step: int) -> None:
        """Record where the model's replay must stop, or why it has no exact state."""
        step, highest = self._limit_shared_state(model, last_step), self._read(model.model).highest
        try:
            moment = CommonMoment(model.model, self._machines.values(), step)
        except NoCommonMoment as error:
            self._problems[model.model] = str(error)
            return
        self._limits[model.model] = moment.limit
        if model.spec.mode.asynchronous:
            drops_steps = any(isinstance(change, Push) for change in moment.dropped)
        else:
            drops_steps = highest > step
        if drops_steps:
            self._notes[model.model] = f"; parts of later steps, up to version {highest}, are incomplete"
            if any(isinstance(change, Edit) for change in moment.dropped):
                self._notes[model.model] += "; the last writes or deletions of rows are LEFT OUT"
        elif moment.dropped and self._mixed:
            self._problems[model.model] = "some groups may lack the last writes or deletions of rows"
        elif moment.dropped:
            self._notes[model.model] = (
                "; the last writes or deletions of rows are LEFT OUT, because some groups may lack them "
                "(--mixed-steps keeps them)"
            )

    # --- saving trained models

    def _save_models(self) -> tuple[StoredModel, ...]:
        models = self._surviving_models()
        last_steps = self._last_steps(models)
        for model in models:
            self._limit(model, last_steps[model.spec.name])
        newest_shared_states = self._newest_shared_states(models)
        limited = [group for group in self._machines if self._passed(group)]
        self._replay(limited, self._limits)
        for model in models:
            if model.model not in self._problems and (problem := self._problem(model)):
                self._problems[model.model] = problem
        saved = [self._save_exact(model) for model in models if model.model not in self._problems]
        inexact = [model for model in models if model.model in self._problems]
        if inexact and self._mixed:
            self._limits = newest_shared_states
            self._replay([group for group in self._machines if group in limited or self._passed(group)], self._limits)
        for model in inexact:
            if not self._mixed:
                self._omit(model.spec.name, self._problems[model.model], MIXED)
            elif (stored := self._save_mixed(model)) is not None:
                saved.append(stored)
        return tuple(saved)

    def _newest_shared_states(self, models: Sequence[ModelRecord]) -> dict[int, Limit]:
        """Return the limits that give each store its last complete version. Parts of two versions are unreadable."""
        limits = {}
        for number, _ in (store for model in models for store in self._stores(model)):
            with contextlib.suppress(BackupError):
                if (version := self._read(number).lowest) >= 1:
                    limits[number] = Limit(version)
        return limits

    def _intact_store(self, model: ModelRecord) -> tuple[int, int] | None:
        """Return the id and the step of the newest store that has the version of its limit."""
        for number, store in self._stores(model):
            limit = self._limits.get(number)
            if limit is not None and not self._read(number).problem_at(limit):
                return number, store.step(limit.step)
        return None

    def _shared_state(self, store: int, step: int) -> Record:
        return Record(shared_state.KEY, 0, step, self._read(store).weights(self._limits[store].step).tobytes())

    def _problem(self, model: ModelRecord) -> str:
        """Return why the replay has not given the model the state of its limit, or an empty string."""
        limit, store = self._limits[model.model], self._intact_store(model)
        if problem := self._read(model.model).problem_at(limit):
            return problem
        has_optimizer_state = _on_workers(model) and limit.step > 0
        has_large_objects = any(one.version(limit.step) > 1 for _, one in self._stores(model))
        # The shared state may be one step behind, because the ranks then repeat that step.
        survived = store is not None and store[1] >= limit.step - 1
        if (has_optimizer_state or has_large_objects) and not survived:
            return f"the ranks' shared state of step {limit.step} did not survive"
        return ""

    def _save_exact(self, model: ModelRecord) -> StoredModel:
        step, store = self._limits[model.model].step, self._intact_store(model)
        records_step = step if store is None else store[1]
        checkpoint = self._read(model.model).checkpoint(step, records_step, self._to.folder)
        if store is not None:
            checkpoint = replace(checkpoint, records=(*checkpoint.records, self._shared_state(*store)))
        return self._write(model, checkpoint, self._notes.get(model.model, ""))

    def _save_mixed(self, model: ModelRecord) -> StoredModel | None:
        """Save the newest state of every block, as if all blocks were at the same step."""
        found, store, problem = self._read(model.model), self._intact_store(model), self._problems[model.model]
        if store is None and _on_workers(model):
            cause = "no complete state of its optimizer survived, so it could not be trained"
            self._omit(model.spec.name, cause, "add the directory of another server")
            return None
        records_step = found.highest if store is None else min(store[1], found.highest)
        checkpoint = found.mixed_checkpoint(records_step, self._to.folder)
        if store is not None:
            records = (*checkpoint.records, self._shared_state(store[0], records_step))
            if _on_workers(model):  # The ranks resume only if their state has the step of the weights.
                records = tuple(
                    replace(one, step=found.highest) if one.step == records_step else one for one in records
                )
            checkpoint = replace(checkpoint, records=records)
        return replace(self._write(model, checkpoint, f"; MIXED STEPS: {problem}"), mixed=problem)

    def _write(self, model: ModelRecord, checkpoint: Checkpoint, note: str) -> StoredModel:
        name, step, file = model.spec.name, checkpoint.step, f"model-{model.model}.npz"
        files.write(self._to.reserve(file), checkpoint)
        self._report(f"{name}: version {step}{note}")
        rounds = stored_rounds(rounds_of([build(pb.RoundRecord, one) for one in model.rounds], model.spec), step)
        return StoredModel(name, model.model, model.generation, step, self._to.stored(file), rounds, checkpoint.rates)

    # --- saving published versions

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
