"""A backup as a folder of files: written part by part, and read back.

    DIR/manifest.json              what is in it, and the size and SHA-256 of each file; written last
    DIR/model-3.npz                a model at one step, as `model save` writes it
    DIR/weights-9f2c.safetensors   a published version, named by its digest

Owns names, the manifest and every check of a folder. Invariants: a folder has a manifest only when all that it names is
durable; until then `unfinished.json` has what is there so far, and whoever goes on takes it over; what `read` and
`check` let pass is what was written. Must not know: clusters.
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
from typing import Any, TypeAlias, TypeVar

from paramserver.common.listing import listed
from paramserver.consensus.core.dataclass import dataclass
from paramserver.wire.block_runs import Runs

T = TypeVar("T")
Progress: TypeAlias = Callable[[int, int], None]
"""(bytes so far, bytes in all)."""

KIND = "paramserver backup"
VERSION = 1
MANIFEST, UNFINISHED = "manifest.json", "unfinished.json"
MANIFEST_BYTES_MAX = 1 << 30
NEW = ".new"
"""At the end of a file's name until it is whole."""
READ_BYTES = 4 << 20
_OURS = re.compile(r"\.?(model-\d+\.npz|weights-[0-9a-f]+\.safetensors|unfinished\.json)(\..+)?")
_FILE = re.compile(r"model-\d+\.npz|weights-[0-9a-f]+\.safetensors")
NOT_OURS = {"lost+found"}
"""In the root of a file system, which may be the folder."""


class BackupError(Exception):
    """One line of cause, one of hint.

    BackupError
    ├── WrongFolder   the folder that was named is none to write to, or none to read from; nothing was changed
    └── Damaged       a file is missing, damaged, or of a newer version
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
    """Those that had it with these members; None: all."""


@dataclass(frozen=True, slots=True)
class StoredModel:
    """`model`: its id in the cluster that it is of. `rounds`: the latest. `rates`: as in its file."""

    name: str
    model: int
    generation: int
    step: int
    stored: StoredFile
    rounds: tuple[StoredRound, ...] = ()
    rates: tuple[tuple[int, float], ...] = ()


@dataclass(frozen=True, slots=True)
class StoredVersion:
    """Published weights. `digest`: as `weights list` shows it."""

    name: str
    epoch: int
    version: int
    digest: str
    stored: StoredFile


@dataclass(frozen=True, slots=True)
class StoredToken:
    """`digest`: SHA-256 of the secret. `role`: 1 reader, 2 worker, 3 admin. `ends_s`: of the Unix clock; 0: never."""

    token: str
    digest: str
    role: int
    models: str
    ends_s: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """`cluster`: the id of the one that it is of, and `folders` those of its nodes' data folders, hexadecimal. `begun`,
    `finished`: UTC, ISO 8601. Versions of a name stand in their order."""

    cluster: str = ""
    folders: tuple[str, ...] = ()
    begun: str = ""
    finished: str = ""
    models: tuple[StoredModel, ...] = ()
    published: tuple[StoredVersion, ...] = ()
    tokens: tuple[StoredToken, ...] = ()
    lock_token: int = 0
    """The last fencing token; 0: the cluster never used locks."""

    @property
    def files(self) -> tuple[StoredFile, ...]:
        return (*(one.stored for one in self.models), *(one.stored for one in self.published))

    @property
    def size(self) -> int:
        return sum(one.size for one in self.files)


# --- writing


@dataclass(slots=True)
class BackupWriter:
    """A backup that is being made, by this process alone."""

    folder: Path
    manifest: Manifest
    _lock: int = field(repr=False)
    _made: bool = False
    """The folder was not there before."""

    def begin(self, cluster: str, folders: Iterable[str]) -> None:
        """Go on with what is there, or begin. Raises WrongFolder if that is of another cluster. One that was begun anew
        since may have the same id, but no folder in common."""
        found, folders = self.manifest, tuple(sorted(folders))
        if found.cluster and (found.cluster != cluster or not set(found.folders) & set(folders)):
            raise WrongFolder(
                f"{str(self.folder)!r} contains an unfinished backup of another cluster, {found.cluster[:12]}",
                "choose another directory",
            )
        self.put(replace(found, cluster=cluster, folders=folders, begun=found.begun or _now()))

    def put(self, manifest: Manifest) -> None:
        """Record what is durable. Files that it does not name are removed: a process that was killed left them, or they
        are of models that are gone."""
        self.manifest = manifest
        self.write(UNFINISHED, _text(manifest).encode())
        kept = {UNFINISHED, *(one.file for one in manifest.files)}
        for path in self.folder.iterdir():
            if path.name not in kept and _OURS.fullmatch(path.name):
                path.unlink(missing_ok=True)

    def finish(self) -> Manifest:
        self.put(replace(self.manifest, finished=_now()))
        with _writing(self.folder / MANIFEST):
            (self.folder / UNFINISHED).rename(self.folder / MANIFEST)
            _sync(self.folder)
        return self.manifest

    def write(self, name: str, contents: bytes | memoryview) -> StoredFile:
        """Atomically, and durable when it returns. Raises BackupError."""
        path = self.folder / name
        new = path.with_name(name + NEW)
        with _writing(path):
            with open(new, "wb", opener=_for_the_owner) as file:
                file.write(contents)
                file.flush()
                os.fsync(file.fileno())
            new.replace(path)
            _sync(self.folder)
        return self.stored(name)

    def stored(self, name: str) -> StoredFile:
        """A file that is written. It is read again, for what the disk gives back is what counts."""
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
    """An empty folder, which is made if it is missing, or one in which a backup was begun. Raises WrongFolder."""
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


def _for_the_owner(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _lock(number: int, shown: str) -> None:
    try:
        fcntl.flock(number, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno in (errno.EAGAIN, errno.EACCES):
            raise WrongFolder(f"another process is writing a backup to {shown}", "wait for it to finish") from None
        # A file system without locks: nothing keeps two from it there.


@contextlib.contextmanager
def _writing(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise BackupError(f"{str(path)!r} could not be written: {error.strerror or error}", GO_ON) from None


GO_ON = "run the same command again to resume"
_NAME_BACKUP = "pass the directory that backup create wrote"


# --- reading


def read(folder: Path) -> Manifest:
    """The manifest of a finished backup. Raises WrongFolder, Damaged."""
    shown = repr(str(folder))
    if not folder.is_dir():
        raise WrongFolder(f"{shown} {'is not a directory' if folder.exists() else 'does not exist'}", _NAME_BACKUP)
    if not (folder / MANIFEST).exists():
        if (folder / UNFINISHED).exists():
            raise WrongFolder(f"the backup in {shown} was not finished", "run backup create again to resume")
        raise WrongFolder(f"{shown} is not a backup: it has no {MANIFEST}", _NAME_BACKUP)
    return _read(folder / MANIFEST)


def check(folder: Path, manifest: Manifest, progress: Progress) -> None:
    """Read every file. Raises Damaged, which names all that are missing or damaged."""
    problems, before = [], 0
    for one in manifest.files:

        def tell(done: int, start: int = before) -> None:
            progress(start + done, manifest.size)

        problems += _problems(folder, one, tell)
        before += one.size
    if problems:
        raise Damaged(f"{str(folder)!r}: {listed(problems)}", "use another backup")


def _problems(folder: Path, stored: StoredFile, progress: Callable[[int], None]) -> list[str]:
    path = folder / stored.file
    try:
        if (size := path.stat().st_size) != stored.size:
            return [f"{stored.file} has {size} bytes, not {stored.size}"]
        if _sha256(path, progress) != stored.sha256:
            return [f"{stored.file} is corrupt: its SHA-256 differs"]
    except FileNotFoundError:
        return [f"{stored.file} is missing"]
    except OSError as error:
        return [f"{stored.file} could not be read: {error.strerror or error}"]
    return []


def _read(path: Path) -> Manifest:
    shown = repr(str(path))
    damaged = Damaged(f"{shown} is corrupt", "use another backup")
    try:
        if path.stat().st_size > MANIFEST_BYTES_MAX:
            raise damaged
        said = json.loads(path.read_bytes())
    except OSError as error:
        raise Damaged(f"{shown} could not be read: {error.strerror or error}") from None
    except (ValueError, RecursionError):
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
    except (KeyError, TypeError, ValueError):
        raise damaged from None


def _text(manifest: Manifest) -> str:
    contents = asdict(manifest)
    if not manifest.lock_token:
        del contents["lock_token"]
    return json.dumps({"kind": KIND, "version": VERSION, "sha256": _named(contents), "backup": contents}, indent=1)


def _named(contents: Any) -> str:
    """SHA-256 of the contents in the one form that has no choice of spaces and order."""
    return hashlib.sha256(json.dumps(contents, sort_keys=True, separators=(",", ":")).encode()).hexdigest()


_INNER: dict[str, Callable[..., Any]] = {
    "models": StoredModel,
    "published": StoredVersion,
    "tokens": StoredToken,
    "rounds": StoredRound,
    "members": StoredMember,
}
"""What the lists of these names hold."""


def _made(kind: Callable[..., T], said: dict[str, Any]) -> T:
    """Keys that a later build adds are left out. Raises TypeError, ValueError."""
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


# --- parts


def _sha256(path: Path, progress: Callable[[int], None] = lambda _: None) -> str:
    found, done = hashlib.sha256(), 0
    with path.open("rb") as file:
        while part := file.read(READ_BYTES):
            found.update(part)
            done += len(part)
            progress(done)
    return found.hexdigest()


def _sync(folder: Path) -> None:
    number = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(number)
    finally:
        os.close(number)


def _now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
