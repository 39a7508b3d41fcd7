"""Checks the files of a backup as far as that is possible without a cluster (W12 verified-backups-restore).

A restore reads every file through this module, and `backup verify` runs the same functions. `backup create` and
`backup rescue` end with them too, so they never report a backup that a restore would reject.

A checkpoint holds the state as it was, and a load accepts it even if values have overflowed. Resetting them would
change the model silently, and failing the backup would leave the operator without one when it is needed most.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path

import numpy as np

from paramserver.admin.backup_folder import (
    BackupError,
    Damaged,
    Manifest,
    Progress,
    StoredModel,
    StoredVersion,
    check_file,
)
from paramserver.common.listing import listed
from paramserver.errors import ParameterServerError
from paramserver.model import clocks, grouped_update
from paramserver.model.spec import Mode, NonFinite
from paramserver.numerics.tables.keys import buckets_of
from paramserver.server.catalogue.models.table import load_problems
from paramserver.server.shard.machine.commands import CheckpointOrigin
from paramserver.wire.record_parts import is_divisible
from paramserver.wire.records import STATE_BYTES_MAX
from paramserver.worker.checkpoint import files, shared_state
from paramserver.worker.checkpoint.contents import Checkpoint, overflow_warning
from paramserver.worker.publish.contents import Bytes, NamedTensors, packed
from paramserver.worker.publish.runs.manifest import Manifest as RunManifest
from paramserver.worker.publish.runs.manifest import unframed

RUN_FILE = "run-"
_ANOTHER = "use another backup"

Read = Callable[[int], None]
"""A callback that receives the number of a file's bytes that have been read."""


def check(folder: Path, manifest: Manifest, progress: Progress) -> list[str]:
    """Check everything, and return warnings. Raises `BackupError` with all files that cannot be restored."""
    lock_token_floor(manifest, time.time())
    problems, warnings, before = [], [], 0
    records: list[StoredModel | StoredVersion] = [*manifest.models, *manifest.published]
    for one in records:

        def tell(done: int, start: int = before) -> None:
            progress(start + done, manifest.size)

        try:
            if isinstance(one, StoredVersion):
                read_version(folder, one, tell)
            elif warning := overflow_warning(read_model(folder, one, tell)):
                warnings.append(warning)
        except Damaged as error:
            problems.append(f"{one.name}: {error.cause}")
        before += one.stored.size
    if problems:
        raise Damaged(f"{str(folder)!r}: {listed(problems)}", f"{_ANOTHER}, or restore this one, which omits those")
    return warnings


def lock_token_floor(manifest: Manifest, now_s: float) -> int:
    """Return a number above every fencing token (lock grant number) that the old cluster can have issued, or 0.

    The old cluster may have kept issuing tokens after the backup. This function therefore takes the last token in the
    backup, and adds 1 for each microsecond since the backup finished. The result does not depend on the servers' clocks
    in either cluster (L3 rising-tokens).
    """
    if not manifest.lock_token:
        return 0
    elapsed_s = now_s - datetime.fromisoformat(manifest.finished).timestamp()
    if elapsed_s < 0:
        raise BackupError(
            f"this machine's clock is behind the time of the backup, {manifest.finished}, so lock tokens could repeat",
            "synchronize the clock (NTP), and run the command again",
        )
    return manifest.lock_token + round(elapsed_s * 1e6)


def read_model(folder: Path, model: StoredModel, progress: Read = lambda _: None) -> Checkpoint:
    """Return the checkpoint of a model. Raises `Damaged` if a load or the servers would reject it."""
    check_file(folder, model.stored, progress)
    try:
        checkpoint = files.read(folder / model.stored.file)
        problems = list(_problems(model, checkpoint))
    except ParameterServerError as error:
        raise Damaged(error.cause, error.hint) from None
    if problems:
        raise Damaged(f"{model.stored.file}: {listed(problems)}", _ANOTHER)
    return checkpoint


def _problems(model: StoredModel, checkpoint: Checkpoint) -> Iterator[str]:
    """Yield the reasons for which every cluster rejects a checkpoint that can be read."""
    spec = checkpoint.spec
    if spec.name != model.name or spec.mode is Mode.PUBLISHED:
        yield f"it does not contain the trained model {model.name!r}"
    if problem := load_problems(CheckpointOrigin(checkpoint.step, checkpoint.rates)):
        yield problem
    for block, scalars in enumerate(checkpoint.scalar_rows()):
        has_valid_counts = not scalars or grouped_update.are_valid(spec, scalars)
        if not has_valid_counts or not clocks.are_valid(clocks.split(spec, scalars)[1]):
            yield f"block {block} has invalid counts of updates"
    for record in checkpoint.records:
        if record.key != shared_state.KEY and len(record.value) > STATE_BYTES_MAX and not is_divisible(record):
            yield f"the state {record.key!r} of rank {record.rank} exceeds {STATE_BYTES_MAX} bytes"
    for table in checkpoint.tables:
        rows = np.zeros(table.spec.buckets, np.int64)
        for page in table.pages(counts=False, sort=False):
            rows += np.bincount(buckets_of(table.spec, page.hashes), minlength=len(rows))
        if rows.max() > table.spec.bucket_rows:
            yield f"the rows of table {table.spec.name!r} do not fit into max_rows={table.spec.max_rows}"


def is_run_file(version: StoredVersion) -> bool:
    return version.stored.file.startswith(RUN_FILE)


def read_version(folder: Path, version: StoredVersion, progress: Read = lambda _: None) -> Bytes:
    """Return the bytes of published weights or of a run's version. Raises `Damaged` if they cannot be restored."""
    check_file(folder, version.stored, progress)
    data = np.fromfile(folder / version.stored.file, np.uint8)
    try:
        if is_run_file(version):
            RunManifest.of(unframed(data.data, None))
        elif packed(NamedTensors(data), None, NonFinite.ALLOW).named.hex() != version.digest:
            raise Damaged(f"version {version.version} has a different digest than in the backup", _ANOTHER)
    except ParameterServerError as error:
        raise Damaged(f"{version.stored.file}: {error.cause}", error.hint) from None
    except (ValueError, KeyError, TypeError) as error:
        raise Damaged(f"{version.stored.file} is not a version of a run: {error!r}"[:300], _ANOTHER) from None
    return data
