"""Creates a backup of a running cluster, and restores a backup into a new cluster.

A backup contains the models, published versions of weights, learning rates and access tokens as they were at one
moment. That consistent view is called a cut (`cut.py`). The models are read one after another. Meanwhile, the servers
keep (pin) the model versions that belong to the cut. An interrupted backup resumes from a new cut, and reuses only the
files whose contents have not changed. `backup_folder.py` defines the files.

A model that cannot be read is omitted and reported, so that it does not prevent the backup of the others.

Invariants of a restore:

- A model that cannot be restored is reported, and does not prevent the restore of the others.
- Access tokens are restored last. A closed cluster is then opened, unless a model is missing.
- The restored data has the same digests as the saved data, or the command fails.
- An existing model that does not come from this backup is never modified.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Protocol

from paramserver.admin import status
from paramserver.admin.backup_checks import RUN_FILE, is_run_file, lock_token_floor, read_model, read_version
from paramserver.admin.backup_folder import (
    GO_ON,
    BackupError,
    BackupWriter,
    Manifest,
    Progress,
    StoredFile,
    StoredMember,
    StoredModel,
    StoredRound,
    StoredVersion,
)
from paramserver.admin.cut import Cut
from paramserver.admin.requests import Admin, ClusterView
from paramserver.common.checksum import block_digest
from paramserver.common.conditions import BUSY
from paramserver.common.listing import listed
from paramserver.consensus.core.dataclass import dataclass
from paramserver.errors import (
    CheckpointError,
    DeadlineExceeded,
    FailedPrecondition,
    Gone,
    NotFound,
    ParameterServerError,
    RankTaken,
)
from paramserver.model import clocks
from paramserver.model.grouped_update import first_scalars
from paramserver.model.layout import Layout
from paramserver.model.spec import Mode, ModelSpec, NonFinite
from paramserver.net.access import Access
from paramserver.numerics.tables.keys import HASHES_END
from paramserver.numerics.types import FLOAT
from paramserver.server.shard.machine.tables.store.arrays import fingerprint_of
from paramserver.server.shard.machine.tables.store.state import PartCounters, digest_of
from paramserver.wire.block_runs import blocks_in
from paramserver.wire.table_usage import totals
from paramserver.worker.api.client.client import Client, set_access
from paramserver.worker.checkpoint.contents import Checkpoint
from paramserver.worker.checkpoint.file_flat import is_large
from paramserver.worker.checkpoint.half_pushes import fitted
from paramserver.worker.checkpoint.save import needed_rates
from paramserver.worker.checkpoint.tables import saved_bytes
from paramserver.worker.cluster.catalogue import Description, PublishedVersion, Round
from paramserver.worker.cluster.companions import owner_of
from paramserver.worker.publish.connection import connection_of
from paramserver.worker.publish.contents import NamedTensors
from paramserver.worker.publish.publisher import KEEP_MAX, Publisher
from paramserver.worker.publish.runs.kept import Kept, read_published
from paramserver.worker.publish.runs.manifest import is_run
from paramserver.worker.publish.runs.opening import on_servers, write_bytes
from paramserver.worker.publish.runs.reader import read_bytes
from paramserver.worker.publish.runs.store import BlockingCalls
from paramserver.worker.publish.subscriber import Subscriber
from paramserver.worker.tables.edits import RowEditor
from paramserver.worker.transport.retry import Backoff, BackoffOptions

LEADER_S = 30.0
"""How long a group may have no leader before the command fails. An election takes less, even on busy machines."""
POLL_S = 0.25
CUTS_MAX = 5
"""How many cuts are tried. A cut becomes unusable if a model is deleted or loaded while it is read."""
PATIENCE_S = 60.0
"""How long to retry a model that another client is saving or loading."""
BACKOFF = BackoffOptions(first_ms=500, most_ms=1000)


def part_digests(checkpoint: Checkpoint, spec: ModelSpec, parts: int) -> dict[int, tuple[int, str]]:
    """Compute the version and digest that each part of the embedding tables must have after loading `checkpoint`.

    The tables are sharded across the Raft groups that store model data, and a part is one group's share. Parts are
    numbered like the model's blocks of weights. The result maps each part's block number to (version, digest). `spec`
    is the spec of the loaded model. This reads all rows, and may raise `CheckpointError`.
    """
    checkpoint = fitted(checkpoint, spec.tables, parts)
    layout, ticks = Layout(checkpoint.spec), clocks.of_parts(checkpoint.part_clocks, parts)
    versions = [sum(one) if one else checkpoint.step for one in ticks]
    digests: dict[int, list[bytes]] = {}
    for table, placed in zip(checkpoint.tables, spec.tables, strict=True):
        rows, fingerprints = [0] * parts, [0] * parts
        for page in table.pages():
            for part in range(parts):
                share = page.within(table.spec, placed.part(part, parts))
                rows[part] += len(share.hashes)
                fingerprints[part] += fingerprint_of(share.hashes, share.steps, share.values)
        for part in range(parts):
            updates = clocks.updates_of_part(table.updates, checkpoint.part_clocks, ticks[part])
            counters = PartCounters(rows=rows[part], admitted=rows[part], updates=updates)
            digest = digest_of(versions[part], fingerprints[part] % HASHES_END, counters)
            digests.setdefault(part, []).append(digest)
    found = {}
    for part, stores in digests.items():
        scalars = clocks.ending(first_scalars(layout, layout.blocks + part), ticks[part])
        found[layout.blocks + part] = versions[part], block_digest(versions[part], stores, scalars).hex()
    return found


class BackupProgress(Protocol):
    """Shows progress to the user."""

    def line(self, text: str) -> None: ...

    def progress(self, what: str) -> AbstractContextManager[Progress]: ...


class Leaderless(BackupError):
    """A group has no leader. Nothing was changed."""


class ClusterNotEmpty(BackupError):
    """The cluster has models that are not from this backup. Nothing was changed."""


def _led(admin: Admin) -> ClusterView:
    """Wait until every group has a leader, and return the view of the cluster."""
    until = admin.clock.monotonic() + LEADER_S
    while True:
        view = admin.members()
        stopped = [str(one.group) for one in view.groups if not one.leader_node]
        if not stopped:
            return view
        if admin.clock.monotonic() > until:
            groups = f"group{'s' * (len(stopped) > 1)} {listed(stopped, ', ')}"
            raise Leaderless(f"{groups} had no leader for {LEADER_S:g} s", "run paramserver status to find the cause")
        admin.clock.sleep(POLL_S)


def _patiently[T](admin: Admin, name: str, work: Callable[[], T], report: BackupProgress) -> T:
    """Call `work` and return its result, retrying while the model is busy.

    Another client may be saving, loading or deleting the model. An earlier command that was killed may also still have
    a lease on it.
    """
    until, told = admin.clock.monotonic() + PATIENCE_S, False
    backoff = Backoff(BACKOFF)
    while True:
        try:
            return work()
        except (FailedPrecondition, NotFound) as busy:
            if admin.clock.monotonic() > until or not (
                isinstance(busy, RankTaken | NotFound) or busy.condition in BUSY
            ):
                raise
            if not told:
                report.line(f"{name} is waiting: {busy.cause}")
            told = True
            admin.clock.sleep(backoff.next_s())


# --- create


class _Failures:
    """The models that could not be read from the current cut, by model id."""

    def __init__(self, admin: Admin) -> None:
        self._admin = admin
        self.found: dict[int, tuple[Description, ParameterServerError]] = {}
        self._before: set[int] = set()

    @contextmanager
    def noting(self, model: Description) -> Iterator[None]:
        try:
            yield
        except (NotFound, FailedPrecondition, CheckpointError) as error:
            self.found[model.model] = model, error
        except DeadlineExceeded as error:
            _led(self._admin)  # If the cluster has stopped, leave the backup unfinished so that it can be resumed.
            self.found[model.model] = model, error
            self._before.add(model.model)

    def next_cut(self) -> None:
        """Try all models again, except those that have used up their timeout."""
        self._before = set(self.found)
        self.found = {model: one for model, one in self.found.items() if isinstance(one[1], DeadlineExceeded)}

    def reason_to_retry(self) -> str:
        """Return why another cut may help, or an empty string if the previous cut had the same failures."""
        if not self.found or self.found.keys() == self._before:
            return ""
        return next(iter(self.found.values()))[1].cause

    def omit(self, to: BackupWriter, report: BackupProgress) -> None:
        for model, error in self.found.values():
            hint = error.hint or "run the backup again, into a new directory"
            if isinstance(error, Gone) and model.spec.tables:
                hint = "if its job ended in the middle of a step, resume the job for one step"
            report.line(f"{model.spec.name}: NOT INCLUDED, because {error.cause}; {hint}")
            to.omitted += (model.spec.name,)
            to.failed += (model.spec.name,)
        if self.found and not to.manifest.files:
            raise BackupError("no model could be saved", GO_ON)


def create(client: Client, admin: Admin, to: BackupWriter, *, timeout_s: float, report: BackupProgress) -> Manifest:
    """Write a backup to `to`, or resume the unfinished backup there.

    `timeout_s` applies to each model and each published version. Raises `BackupError`, `AdminError` or
    `ParameterServerError`. Files that were completed before an error are kept, so the next call resumes.
    """
    view, failures = _led(admin), _Failures(admin)
    for cuts_left in reversed(range(CUTS_MAX)):
        try:
            cut = _patiently(admin, "the backup", lambda: Cut(client), report)
        except NotFound:
            raise BackupError("a model was deleted during every attempt to start the backup", GO_ON) from None
        with cut:
            to.begin(client.cluster, filter(None, [view.founding, *(one.node_uuid for one in view.nodes)]))
            try:
                _write(client, admin, to, cut, timeout_s, report, failures)
            except (NotFound, FailedPrecondition) as error:
                reason = error.cause
            else:
                reason = failures.reason_to_retry()
                if not reason or not cuts_left:
                    failures.omit(to, report)
                    return to.finish()
        # A model may have been deleted or loaded, or this process may have stalled until its leases expired.
        report.line(f"restarting from a new point in time: {reason}")
        failures.next_cut()
    raise BackupError(f"models were deleted or loaded during each of {CUTS_MAX} attempts", GO_ON)


def _write(
    client: Client,
    admin: Admin,
    to: BackupWriter,
    cut: Cut,
    timeout_s: float,
    report: BackupProgress,
    failures: _Failures,
) -> None:
    # An edit of rows keeps the step, so the earlier file of an edited model may be out of date.
    earlier = {one.model for one in to.manifest.models}
    same = [one for one in cut.trained if one.model in earlier and not _is_edited(client, one)]
    now = {(one.model, one.generation, cut.step(one), needed_rates(one.rates, cut.step(one))) for one in same}
    # Choose the published versions to save. The servers store a version either in full or only as a delta from another
    # version. Save all full versions. Also save the versions that belong to the cut, which include each model's newest.
    # Skip the other deltas, because the backup would have to store each of them at full size.
    wanted = {
        model.spec.name: [one for one in model.published if (one.weights and not is_run([one])) or cut.holds(one)]
        for model in cut.published
        if model.model not in failures.found
    }
    for model in cut.published:
        if is_run(wanted.get(name := model.spec.name, [])):
            newest = wanted.pop(name)[-1]
            with failures.noting(model):
                wanted[name] = _run_to_save(client, name, newest, timeout_s, report)
    to.omitted = tuple(name for name, versions in wanted.items() if not versions)
    digests = {one.digest.hex() for versions in wanted.values() for one in versions}
    there = to.manifest
    kept = replace(
        there,
        tokens=cut.tokens,
        lock_token=cut.lock_token,
        models=tuple(one for one in there.models if (one.model, one.generation, one.step, one.rates) in now),
        published=tuple(one for one in there.published if one.digest in digests),
    )
    to.put(kept)
    if there.files:
        done = len(kept.files)
        report.line(f"resuming the backup started at {there.begun}; unchanged files: {done}")
    for name in cut.without:
        report.line(f"{name}: skipped, because it has no values yet")
    _check_room(to, cut, wanted, _table_rows(client, admin, cut))
    # Save published versions first, because the servers drop them sooner than pinned models.
    files = {one.digest: one.stored for one in kept.published}
    found: list[StoredVersion] = []
    for model in (one for one in cut.published if one.spec.name in wanted):
        with failures.noting(model):
            found += _versions(client, to, cut, model, wanted[model.spec.name], files, timeout_s, report)
        to.put(replace(to.manifest, published=tuple(dict.fromkeys((*found, *kept.published)))))
    to.put(replace(to.manifest, published=tuple(found)))
    for model in cut.trained:
        if model.model not in failures.found and all(one.model != model.model for one in to.manifest.models):
            with failures.noting(model):
                saved = _save(client, to, cut, model, timeout_s, report)
                to.put(replace(to.manifest, models=(*to.manifest.models, saved)))


def _is_edited(client: Client, model: Description) -> bool:
    """Return whether rows were written or deleted since the model was created or loaded."""
    editor, calls = RowEditor(client._network, client._cluster, client._routes, client._catalogue), client._calls
    return any(calls.result(calls.start(editor.counts(model), None, f"model {model.spec.name!r}")))


def _run_to_save(
    client: Client, name: str, newest: PublishedVersion, timeout_s: float, report: BackupProgress
) -> list[PublishedVersion]:
    """Return a run's newest version with its real size, or nothing if this process cannot open the run's files."""
    calls = client._calls
    run = calls.result(calls.start(Kept.of(connection_of(client), name, (newest,)), timeout_s, f"reading {name!r}"))
    if run.history is not None:
        try:
            run.in_storage(None)
        except (FailedPrecondition, CheckpointError) as error:
            report.line(f"{name}: NOT INCLUDED, because {error.cause}; {error.hint}")
            return []
    return [replace(newest, size=run.versions[-1].size)]


def _table_rows(client: Client, admin: Admin, cut: Cut) -> dict[tuple[int, str], int]:
    """Return the number of rows by model and stored table. A part that no node reports counts as an average one."""
    if not any(model.spec.tables for model in cut.trained):
        return {}
    nodes = status.reached(admin.statuses(list(client.nodes.values()), 0))
    parts = {model.model: model.parts for model in cut.trained}
    usage = (one for one in totals(group for node in nodes for group in node.groups) if one.model in parts)
    return {
        (one.model, one.table): one.rows * parts[one.model] // (parts[one.model] - one.other_parts) for one in usage
    }


def _check_room(
    to: BackupWriter, cut: Cut, wanted: Mapping[str, Sequence[PublishedVersion]], rows: Mapping[tuple[int, str], int]
) -> None:
    there = {one.model for one in to.manifest.models}
    sizes = [(_size(model), _table_size(model, rows)) for model in cut.trained if model.model not in there]
    # Tables and a large model's tensors also need temporary files, one model at a time.
    needed = sum(map(sum, sizes)) + max((dense * is_large(dense) + tables for dense, tables in sizes), default=0)
    versions = {version_file(one): one.size for of_name in wanted.values() for one in of_name}
    needed += sum(versions[file] for file in versions.keys() - {one.stored.file for one in to.manifest.published})
    free = to.free_bytes()
    if needed > free:
        raise BackupError(f"the backup needs {needed} bytes, but {str(to.folder)!r} has {free} free", "free some space")


def _table_size(model: Description, rows: Mapping[tuple[int, str], int]) -> int:
    return sum(saved_bytes(table, rows.get((model.model, table.name), 0)) for table in model.spec.tables)


def _size(model: Description) -> int:
    return Layout(model.spec).elements * FLOAT.itemsize * (1 + len(model.spec.optimizer.slots))


def _save(
    client: Client, to: BackupWriter, cut: Cut, model: Description, timeout_s: float, report: BackupProgress
) -> StoredModel:
    name, file, pinned = model.spec.name, f"model-{model.model}.npz", cut.step(model)
    rounds = client.rounds(name) if model.spec.mode is Mode.ROUNDS else []
    try:
        with report.progress(name) as progress:
            saved = cut.save(model, to.reserve(file), timeout_s, progress)
    except CheckpointError as error:
        raise BackupError(error.cause, GO_ON) from None
    stored = to.stored(file)
    unfinished = " (the last complete step; the next one is unfinished)" * (saved.step < pinned)
    if model.spec.mode.asynchronous:
        unfinished = " (some blocks have later pushes, which are included)" * (saved.step < pinned)
    report.line(f"{name}: version {saved.step}{unfinished}, {stored.size} bytes")
    rates = needed_rates(model.rates, saved.step)
    return StoredModel(
        name, model.model, model.generation, saved.step, stored, stored_rounds(rounds, saved.step), rates
    )


def stored_rounds(rounds: Sequence[Round], step: int) -> tuple[StoredRound, ...]:
    """Convert rounds of elastic training to their stored form, omitting those that came after model version `step`."""
    return tuple(
        StoredRound(
            one.round,
            one.view,
            tuple(StoredMember(member.member, member.weight, member.size_bytes) for member in one.members),
            one.late,
            one.blocks,
        )
        for one in rounds
        if one.round < step
    )


def _versions(
    client: Client,
    to: BackupWriter,
    cut: Cut,
    model: Description,
    wanted: Sequence[PublishedVersion],
    files: dict[str, StoredFile],
    timeout_s: float,
    report: BackupProgress,
) -> list[StoredVersion]:
    """Save the `wanted` versions of a published model, and return their records, oldest first.

    A version that the servers drop in the meantime is skipped, unless the cut needs it. `files` maps digests to the
    files written so far, and is updated.
    """
    name = model.spec.name
    reader = Subscriber(client, name)

    async def read(version: PublishedVersion) -> memoryview:
        if is_run([version]):
            return (await read_published(connection_of(client), name, version, read_bytes)).data
        # If the weights were published in several parts, this call reads only the list of those parts. Each part is a
        # published model with its own name, so it is saved separately.
        return (await reader._core.exactly(version.version, version.digest)).safetensors

    found: list[StoredVersion] = []
    for one in reversed(wanted):
        digest = one.digest.hex()
        if digest not in files:
            try:
                with report.progress(f"{name} version {one.version}"):
                    data = client._calls.result(reader._start(read(one), timeout_s))
            except Gone, NotFound:
                if cut.holds(one):
                    raise
                continue
            files[digest] = to.write(version_file(one), data)
            report.line(f"{name}: published version {one.version}, {files[digest].size} bytes")
        found.insert(0, StoredVersion(name, one.epoch, one.version, digest, files[digest]))
    for one in wanted:
        cut.release(one)
    return found


def version_file(version: PublishedVersion) -> str:
    if is_run([version]):
        return f"{RUN_FILE}{version.digest.hex()}.bin"
    return f"weights-{version.digest.hex()}.safetensors"


# --- restore


@dataclass(frozen=True, slots=True)
class Restored:
    """The result of a restore.

    `failed` maps each model or published name that was not restored to its error. `behind` lists the nodes that have
    not yet confirmed the access tokens.
    """

    failed: Mapping[str, BackupError | ParameterServerError]
    behind: tuple[int, ...]


def restore(
    client: Client, admin: Admin, folder: Path, manifest: Manifest, *, timeout_s: float, report: BackupProgress
) -> Restored:
    """Restore everything that can be restored from a backup.

    `timeout_s` applies to each model and each published version. Raises `BackupError`, `AdminError` or
    `ParameterServerError` if the cluster is unsuitable or unreachable. Models that were restored before an error are
    kept, so the next call resumes.
    """
    lock_token = lock_token_floor(manifest, time.time())
    admin.restore_tokens(manifest.tokens, check_only=True)
    _led(admin)
    if was_closed := admin.is_closed():
        set_access(client, Access.RESTORE)
    there = _restored(client, admin, folder, manifest)
    if lock_token:
        admin.restore_lock_token(lock_token)
    failed: dict[str, BackupError | ParameterServerError] = {}

    @contextmanager
    def noting(name: str) -> Iterator[None]:
        try:
            yield
        except (BackupError, ParameterServerError) as error:
            # Continue only if the cause is not the cluster, which may have stopped or been opened meanwhile.
            _led(admin)
            if was_closed and not admin.is_closed():
                raise
            report.line(f"{name}: NOT RESTORED, because {error.cause}{f'; {error.hint}' * bool(error.hint)}")
            failed[name] = error

    for model in manifest.models:
        with noting(model.name):
            _restore_model(client, admin, folder, model, timeout_s, report, is_loaded=model.name in there)
    for name in dict.fromkeys(one.name for one in manifest.published):
        versions = [one for one in manifest.published if one.name == name]
        with noting(name):
            if is_run_file(versions[-1]):
                _restore_run(client, admin, folder, versions[-1], timeout_s, report)
            else:
                _publish(client, admin, folder, versions, timeout_s, report)
    set_access(client, Access.WORKER)
    return Restored(failed, admin.restore_tokens(manifest.tokens, then_open=not manifest.omitted and not failed))


def _restore_model(
    client: Client,
    admin: Admin,
    folder: Path,
    model: StoredModel,
    timeout_s: float,
    report: BackupProgress,
    *,
    is_loaded: bool,
) -> None:
    if is_loaded:
        report.line(f"{model.name}: already restored")
    else:
        _load(client, admin, folder, model, timeout_s, report)
    if model.rounds:
        made = client.describe(model.name)
        admin.restore_rounds(made.model, made.generation, model.rounds)


def _load(
    client: Client, admin: Admin, folder: Path, model: StoredModel, timeout_s: float, report: BackupProgress
) -> None:
    with report.progress(f"checking {model.name}") as checking:
        checkpoint = read_model(folder, model, lambda done: checking(done, model.stored.size))

    def load() -> None:
        with report.progress(model.name) as progress:
            client.load(folder / model.stored.file, timeout=timeout_s, progress=progress)

    _patiently(admin, model.name, load, report)
    compared = _compared(client, admin, checkpoint)
    if compared.differing:
        raise BackupError(listed(compared.differing), "delete the model and restore again")
    nodes = listed(sorted(compared.nodes), ", ")
    report.line(f"{model.name}: version {model.step}, equal digests on nodes {nodes}")


class _Compared:
    """The result of comparing a model with its checkpoint.

    `nodes` lists the nodes that have blocks at the checkpoint's version, and `differing` describes the mismatches.
    """

    def __init__(self) -> None:
        self.nodes: set[int] = set()
        self.differing: list[str] = []
        self.trained = False
        """True if some blocks have a later version than the checkpoint."""


def _compared(client: Client, admin: Admin, checkpoint: Checkpoint) -> _Compared:
    described, layout, found = client.describe(checkpoint.spec.name), Layout(checkpoint.spec), _Compared()
    model, parts = described.model, part_digests(checkpoint, described.spec, described.parts)
    answers = admin.statuses(list(client.nodes.values()), model)
    unfinished, scalars = checkpoint.unfinished, checkpoint.scalar_rows()
    updated = blocks_in(unfinished.blocks if unfinished is not None else ())
    for (_, block), replicas in status.block_states(answers, model).items():
        version, weights = checkpoint.step, checkpoint.weights
        if unfinished is not None and block in updated:
            version, weights = version + 1, unfinished.weights
        if block in parts:
            version, right = parts[block]
        else:
            slots = () if layout.holds_buffers(block) else checkpoint.slots
            arrays = [array[layout.block_slice(block)].data.cast("B") for array in (weights, *slots)]
            if checkpoint.spec.mode.asynchronous:
                version = sum(clocks.in_scalars(checkpoint.spec, scalars[block]))
            right = block_digest(version, arrays, scalars[block]).hex()
        for node, state in replicas.items():
            if state.version != version:
                found.trained |= state.version > version
            elif state.digest:
                found.nodes.add(node)
                if state.digest != right:
                    found.differing.append(f"block {block} has a different digest on node {node}")
    return found


def _restored(client: Client, admin: Admin, folder: Path, manifest: Manifest) -> set[str]:
    """Return the models that an interrupted restore of this backup has already loaded.

    Raises `ClusterNotEmpty` if the cluster has any other model.
    """
    models = {one.name: one for one in manifest.models}
    versions = {(one.name, one.version if is_run_file(one) else one.digest) for one in manifest.published}
    runs = {one.name for one in manifest.published if is_run_file(one)}
    there, others = set(), []
    for summary in client.models():
        name, model = summary.name, client.describe(summary.name)
        if model.spec.mode is Mode.PUBLISHED:
            # The digest of a run in files covers its location, so compare its step.
            found = {(name, one.version if is_run([one]) else one.digest.hex()) for one in model.published}
            # A restore leaves a run in files at the step that its storage has.
            adopted = name in runs and on_servers(BlockingCalls(client, client.timeout), name).history
            others += [name] if found - versions and not adopted else []
        elif owner_of(model) is not None:
            # This is an auxiliary model that stores the shared state of another model, its owner. Loading the owner
            # created it.
            continue
        elif name not in models:
            others.append(name)
        elif _is(client, admin, model, folder, models[name]):
            there.add(name)
        else:
            others.append(f"{name}, which differs from the backup")
    if others:
        raise ClusterNotEmpty(
            f"the cluster already has models: {listed(others)}",
            "restore into a new cluster, or load single files with paramserver model load",
        )
    return there


def _is(client: Client, admin: Admin, model: Description, folder: Path, stored: StoredModel) -> bool:
    """Return whether the model is bit-identical to the checkpoint file and has not been trained since."""
    checkpoint = read_model(folder, stored)
    if not model.open or model.spec != checkpoint.spec or _is_edited(client, model):
        return False
    compared = _compared(client, admin, checkpoint)
    return bool(compared.nodes) and not compared.differing and not compared.trained


def _restore_run(
    client: Client, admin: Admin, folder: Path, one: StoredVersion, timeout_s: float, report: BackupProgress
) -> None:
    data = read_version(folder, one)
    step = _patiently(
        admin, one.name, lambda: write_bytes(BlockingCalls(client, timeout_s), one.name, data, None), report
    )
    newer = "" if step == one.version else f", which its storage already had; the backup has step {one.version}"
    report.line(f"{one.name}: step {step} of a run{newer}")


def _publish(
    client: Client,
    admin: Admin,
    folder: Path,
    versions: Sequence[StoredVersion],
    timeout_s: float,
    report: BackupProgress,
) -> None:
    """Publish the versions of one model, which are given oldest first. Versions that already exist are skipped."""
    name = versions[0].name
    keep = min(len(versions), KEEP_MAX)
    with _patiently(
        admin, name, lambda: Publisher(client, name, non_finite=NonFinite.ALLOW, keep=keep, keep_deltas=0), report
    ) as to:
        newest = max((one.version for one in client.describe(name).published), default=-1)
        for one in versions:
            if one.version <= newest:
                report.line(f"{name}: published version {one.version} is already restored")
                continue
            made = to.publish(NamedTensors(read_version(folder, one)), version=one.version, timeout=timeout_s)
            if made.digest != one.digest:
                raise BackupError(f"version {one.version} has a different digest than in the backup")
            report.line(f"{name}: published version {one.version}")
    described = client.describe(name)
    if [one.digest.hex() for one in described.published] == [one.digest for one in versions]:
        admin.restore_epochs(described.model, described.generation, [one.epoch for one in versions])
