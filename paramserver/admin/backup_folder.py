"""Writes and reads the directory that holds a backup.

    DIR/manifest.json              the contents, with the size and SHA-256 of each file; written last
    DIR/model-3.npz                a model at one step, as `model save` writes it
    DIR/weights-9f2c.safetensors   a published version, named after its digest
    DIR/run-41d7.bin               a version of a run, named after its digest

The manifest appears only when every file that it lists is durable. Until then, `unfinished.json` lists the files
completed so far, and the next run resumes from it. A backup that passes `read` and `check_file` is exactly the backup
that was written. This module does not contact a cluster.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import json
import os
import re
import shutil
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, field, fields, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TypeAlias

from paramserver.common.atomic_files import NEW, sync, write_atomically
from paramserver.common.listing import listed
from paramserver.consensus.core.dataclass import dataclass
from paramserver.wire.block_runs import Runs

Progress: TypeAlias = Callable[[int, int], None]
"""A callback that receives the bytes processed so far and the total bytes."""

KIND = "paramserver backup"
VERSION = 1
MANIFEST, UNFINISHED = "manifest.json", "unfinished.json"
MANIFEST_BYTES_MAX = 1 << 30
READ_BYTES = 4 << 20
_OURS = re.compile(r"\.?(model-\d+\.npz|weights-[0-9a-f]+\.safetensors|run-[0-9a-f]+\.bin|unfinished\.json)(\..+)?")
_FILE = re.compile(r"model-\d+\.npz|weights-[0-9a-f]+\.safetensors|run-[0-9a-f]+\.bin")
FILE_MODE = 0o600
"""As in a data directory. The directory of a backup may be one that all users can enter (A3 private-copies)."""
NOT_OURS = {"lost+found"}
"""Entries that are ignored, because the directory may be the root of a file system."""


class BackupError(Exception):
    """An error of a backup or restore, with a one-line cause and a one-line hint.

    BackupError
    ├── WrongFolder   the directory cannot be used for writing or reading a backup; nothing was changed
    └── Damaged       a file is missing, corrupt, or in a newer format
    """

    def __init__(self, cause: str, hint: str = "") -> None:
        super().__init__(cause)
        self.cause = cause
        self.hint = hint


class WrongFolder(BackupError):
    pass


class Damaged(BackupError):
    pass


@dataclass(frozen=True, slots=True)
class StoredFile:
    file: str
    size: int
    sha256: str


@dataclass(frozen=True, slots=True)
class StoredMember:
    member: int
    weight: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class StoredRound:
    round: int
    view: int
    members: tuple[StoredMember, ...]
    late: tuple[int, ...]
    blocks: Runs | None = None
    """The blocks that these members updated in this round, as (first, count) ranges. None means all blocks."""


@dataclass(frozen=True, slots=True)
class StoredModel:
    """A saved model.

    `model` is its id in the original cluster. `rounds` lists its latest rounds of elastic training. `rates` is a copy
    of the learning rate changes that are stored in the model's file. If a rescue combined parts of different steps,
    `mixed` gives the reason.
    """

    name: str
    model: int
    generation: int
    step: int
    stored: StoredFile
    rounds: tuple[StoredRound, ...] = ()
    rates: tuple[tuple[int, float], ...] = ()
    mixed: str = ""


@dataclass(frozen=True, slots=True)
class StoredVersion:
    """A saved version of published weights. `digest` has the form that `weights list` prints."""

    name: str
    epoch: int
    version: int
    digest: str
    stored: StoredFile


@dataclass(frozen=True, slots=True)
class StoredToken:
    """A saved access token.

    `digest` is the SHA-256 of the secret. `role` is 1 for a reader, 2 for a worker and 3 for an admin. `ends_s` is the
    Unix time at which the token expires, or 0 if it never does.
    """

    token: str
    digest: str
    role: int
    models: str
    ends_s: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """The contents of a backup.

    `cluster` is the id of the original cluster, and `folders` holds the ids of its data directories. All ids are
    hexadecimal. `begun` and `finished` are UTC times in ISO 8601. The published versions of each model are listed
    oldest first.
    """

    cluster: str = ""
    folders: tuple[str, ...] = ()
    begun: str = ""
    finished: str = ""
    models: tuple[StoredModel, ...] = ()
    published: tuple[StoredVersion, ...] = ()
    tokens: tuple[StoredToken, ...] = ()
    lock_token: int = 0
    """The last fencing token that a lock issued, or 0 if the cluster never used locks."""
    rescued: bool = False
    """True if the backup was made from the data directories of stopped servers."""
    omitted: tuple[str, ...] = ()
    """What the cluster had and the backup lacks."""

    @property
    def files(self) -> tuple[StoredFile, ...]:
        return (*(one.stored for one in self.models), *(one.stored for one in self.published))

    @property
    def size(self) -> int:
        return sum(one.size for one in self.files)


# --- writing


@dataclass(slots=True)
class BackupWriter:
    """An unfinished backup, whose directory this process has locked."""

    folder: Path
    manifest: Manifest
    _lock: int = field(repr=False)
    _made: bool = False
    """True if this process created the directory."""
    omitted: tuple[str, ...] = ()
    """What could not be saved. `finish` records it in the manifest."""
    failed: tuple[str, ...] = ()
    """The omitted models that the servers could not provide. The others are runs whose storage is inaccessible."""

    def begin(self, cluster: str, folders: Iterable[str], *, rescued: bool = False) -> None:
        """Start the backup, or resume the unfinished one.

        Raises `WrongFolder` if the unfinished backup belongs to another cluster. A recreated cluster may have the same
        id as its predecessor, so a matching id is not enough. `folders` has the cluster's random id, if it has one,
        and the ids of its data directories. At least one of them must also match the backup.
        """
        found, folders = self.manifest, tuple(sorted(folders))
        if found.rescued and not rescued:
            raise WrongFolder(f"{str(self.folder)!r} contains a failed rescue", "choose another directory")
        if found.cluster and (found.cluster != cluster or not set(found.folders) & set(folders)):
            raise WrongFolder(
                f"{str(self.folder)!r} contains an unfinished backup of another cluster, {found.cluster[:12]}",
                "choose another directory",
            )
        self.put(replace(found, cluster=cluster, folders=folders, begun=found.begun or _now(), rescued=rescued))

    def put(self, manifest: Manifest) -> None:
        """Record `manifest`, which lists the files that are durable so far. Delete the backup files that it omits.

        The omitted files were left by a killed process, or belong to models that no longer exist.
        """
        self.manifest = manifest
        self.write(UNFINISHED, _text(manifest).encode())
        kept = {UNFINISHED, *(one.file for one in manifest.files)}
        for path in self.folder.iterdir():
            if path.name not in kept and _OURS.fullmatch(path.name):
                path.unlink(missing_ok=True)

    def finish(self) -> Manifest:
        self.put(replace(self.manifest, finished=_now(), omitted=self.omitted))
        with _writing(self.folder / MANIFEST):
            (self.folder / UNFINISHED).rename(self.folder / MANIFEST)
            sync(self.folder)
        return self.manifest

    def write(self, name: str, contents: bytes | memoryview) -> StoredFile:
        """Write a file atomically and durably. Raises `BackupError`."""
        with _writing(self.folder / name):
            write_atomically(self.folder / name, contents, mode=FILE_MODE)
        return self.stored(name)

    def reserve(self, name: str) -> Path:
        """Return the path for a checkpoint, which keeps the mode of the file that it replaces. Raises `BackupError`."""
        self.write(name, b"")
        return self.folder / name

    def stored(self, name: str) -> StoredFile:
        """Return the size and checksum of a file. The file is read back, so the checksum covers what was actually
        stored.
        """
        path = self.folder / name
        with _writing(path):
            return StoredFile(name, path.stat().st_size, _sha256(path))

    def free_bytes(self) -> int:
        return shutil.disk_usage(self.folder).free

    def __enter__(self) -> BackupWriter:
        return self

    def __exit__(self, *_: object) -> None:
        if self._made and not self.manifest.cluster:
            with contextlib.suppress(OSError):
                self.folder.rmdir()
        os.close(self._lock)


def open_new(folder: Path) -> BackupWriter:
    """Open and lock a directory that is empty or holds an unfinished backup, creating it if necessary.

    Raises `WrongFolder` for any other directory.
    """
    shown = repr(str(folder))
    try:
        if made := not folder.exists():
            folder.mkdir(mode=0o700)
        lock = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except FileNotFoundError:
        raise WrongFolder(f"directory {str(folder.parent)!r} does not exist", "create or mount it first") from None
    except OSError as error:
        raise WrongFolder(
            f"{shown}: {error.strerror or error}", "choose a directory that this user can write to"
        ) from None
    try:
        _lock(lock, shown)
        names = {path.name for path in folder.iterdir()} - NOT_OURS
        if MANIFEST in names:
            raise WrongFolder(
                f"{shown} already contains a finished backup",
                "choose another directory; backup verify lists this backup",
            )
        if UNFINISHED not in names and names - {UNFINISHED + NEW}:
            raise WrongFolder(
                f"{shown} is not empty: it contains {listed(sorted(names), ', ')}", "choose a new directory"
            )
        if not os.access(folder, os.W_OK | os.X_OK):
            raise WrongFolder(f"{shown} is not writable by this user", "choose another directory")
        return BackupWriter(folder, _read(folder / UNFINISHED) if UNFINISHED in names else Manifest(), lock, made)
    except BaseException:
        os.close(lock)
        raise


def _lock(number: int, shown: str) -> None:
    try:
        fcntl.flock(number, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno in (errno.EAGAIN, errno.EACCES):
            raise WrongFolder(f"another process is writing a backup to {shown}", "wait for it to finish") from None
        # Any other error means that the file system has no locks, so concurrent backups cannot be prevented.


@contextlib.contextmanager
def _writing(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise BackupError(f"{str(path)!r} could not be written: {error.strerror or error}", GO_ON) from None


GO_ON = "run the same command again to resume"
_NAME_BACKUP = "pass the directory that backup create or backup rescue wrote"


# --- reading


def read(folder: Path) -> Manifest:
    """Return the manifest of a finished backup. Raises `WrongFolder` or `Damaged`."""
    shown = repr(str(folder))
    if not folder.is_dir():
        raise WrongFolder(f"{shown} {'is not a directory' if folder.exists() else 'does not exist'}", _NAME_BACKUP)
    if not (folder / MANIFEST).exists():
        if _is_failed_rescue(folder):
            raise WrongFolder(
                f"the rescue into {shown} failed or was interrupted", "run backup rescue again, into a new directory"
            )
        if (folder / UNFINISHED).exists():
            raise WrongFolder(f"the backup in {shown} was not finished", "run backup create again to resume")
        raise WrongFolder(f"{shown} is not a backup: it has no {MANIFEST}", _NAME_BACKUP)
    return _read(folder / MANIFEST)


def _is_failed_rescue(folder: Path) -> bool:
    try:
        return _read(folder / UNFINISHED).rescued
    except BackupError:
        return False


def check_file(folder: Path, stored: StoredFile, progress: Callable[[int], None]) -> None:
    """Raise `Damaged` if the file is missing, or is not the one that was written."""
    path, hint = folder / stored.file, "use another backup"
    try:
        if (size := path.stat().st_size) != stored.size:
            raise Damaged(f"{stored.file} has {size} bytes, not {stored.size}", hint)
        if _sha256(path, progress) != stored.sha256:
            raise Damaged(f"{stored.file} is corrupt: its SHA-256 differs", hint)
    except FileNotFoundError:
        raise Damaged(f"{stored.file} is missing", hint) from None
    except OSError as error:
        raise Damaged(f"{stored.file} could not be read: {error.strerror or error}", hint) from None


def _read(path: Path) -> Manifest:
    shown = repr(str(path))
    damaged = Damaged(f"{shown} is corrupt", "use another backup")
    try:
        if path.stat().st_size > MANIFEST_BYTES_MAX:
            raise damaged
        said = json.loads(path.read_bytes())
    except OSError as error:
        raise Damaged(f"{shown} could not be read: {error.strerror or error}") from None
    except ValueError, RecursionError:
        raise damaged from None
    if not isinstance(said, dict) or said.get("kind") != KIND:
        raise WrongFolder(f"{shown} does not belong to a paramserver backup", _NAME_BACKUP)
    version = said.get("version")
    if type(version) is int and version > VERSION:
        raise Damaged(
            f"{shown} has format version {version}; this program reads version {VERSION}", "upgrade paramserver"
        )
    if version != VERSION or said.get("sha256") != _named(said.get("backup")):
        raise damaged
    try:
        return _made(Manifest, said["backup"])
    except KeyError, TypeError, ValueError:
        raise damaged from None


def _text(manifest: Manifest) -> str:
    contents = asdict(manifest)
    for optional in ("lock_token", "rescued", "omitted"):
        if not contents[optional]:
            del contents[optional]
    for model in contents["models"]:
        if not model["mixed"]:
            del model["mixed"]
    return json.dumps({"kind": KIND, "version": VERSION, "sha256": _named(contents), "backup": contents}, indent=1)


def _named(contents: Any) -> str:
    """Return the SHA-256 of `contents` as canonical JSON, with sorted keys and no spaces."""
    return hashlib.sha256(json.dumps(contents, sort_keys=True, separators=(",", ":")).encode()).hexdigest()


_INNER: dict[str, Callable[..., Any]] = {
    "models": StoredModel,
    "published": StoredVersion,
    "tokens": StoredToken,
    "rounds": StoredRound,
    "members": StoredMember,
}
"""The type of the elements of each list in the manifest, by its key."""


def _made[T](kind: Callable[..., T], said: dict[str, Any]) -> T:
    """Build the dataclass `kind` from parsed JSON, ignoring keys that a later release added.

    Raises `TypeError` or `ValueError`.
    """
    known: Any = kind
    values = {one.name: said[one.name] for one in fields(known) if one.name in said}
    for name, value in values.items():
        if isinstance(value, list) and name in _INNER:
            values[name] = tuple(_made(_INNER[name], one) for one in value)
        elif isinstance(value, list):
            values[name] = tuple(tuple(one) if isinstance(one, list) else one for one in value)
    if "stored" in values:
        values["stored"] = stored = _made(StoredFile, values["stored"])
        if not _FILE.fullmatch(stored.file):
            raise ValueError(stored.file)
    return kind(**values)


# --- helpers


def _sha256(path: Path, progress: Callable[[int], None] = lambda _: None) -> str:
    found, done = hashlib.sha256(), 0
    with path.open("rb") as file:
        while part := file.read(READ_BYTES):
            found.update(part)
            done += len(part)
            progress(done)
    return found.hexdigest()


def _now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
