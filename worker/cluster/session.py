"""Stores a client's identity in a session file, so that the servers recognize a worker after it restarts.

The file is JSON with mode 0600. It holds the client id, the session's secret and the number of starts, which counts how
often a process has opened the session.

A separate lock file ensures that only one process uses the session at a time. Without the lock, two processes would
keep taking the rank from each other.

The number of starts forms the high 32 bits of the client's sequence numbers. For example, the first command after the
third start has the number (3 << 32) + 1. The file is replaced atomically and synced before the session is used, so
sequence numbers never repeat, even after a crash.

A session file is rejected if it belongs to another cluster, or if its cluster has been recreated since it was written.
The file follows the cluster's nodes, so that a restarted worker finds the cluster after its servers were replaced.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import json
import logging
import multiprocessing
import os
import re
import secrets
import shlex
import stat
import threading
import weakref
from collections.abc import Collection, Iterable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from paramserver.common.atomic_files import write_atomically
from paramserver.common.file_names import sibling
from paramserver.common.names import composed
from paramserver.common.textfiles import TextFileError, decoded
from paramserver.errors import SessionFileError
from paramserver.net.identity import ClusterIdentity
from paramserver.net.one_cluster import identity_of
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.environment import NO_SPAWN, SESSION

log = logging.getLogger("paramserver")

FORMAT = 1
FILE_BYTES_MAX = 4096
"""Earlier releases read no larger file, so a file stores only as many addresses as fit."""
CLIENT_BYTES = 16
SECRET_BYTES = 32
FOLDERS_MAX = 32
"""The most data directory ids that a file stores."""
ADDRESSES_MAX = 16
RANKS_MAX = 32
"""The most models for which a file stores the rank. The most recently opened models are kept."""
_CHOOSE = "choose another path: --session FILE"
_REMOVE = "remove it; the rank becomes free when its lease expires"
STARTS_MAX = 1 << 31
"""This limit keeps sequence numbers, which are `starts << 32 | count`, within 63 bits."""


@dataclass(frozen=True, slots=True)
class Session:
    """A client's credentials.

    `client` and `secret` are random. `starts` counts the processes that have used them. `model` and `rank` record the
    session's last use, for people who read the file.
    """

    cluster: str
    client: bytes
    secret: bytes
    starts: int
    model: str = ""
    rank: int | None = None
    folders: tuple[str, ...] = ()
    """The known ids of the nodes' data directories. They identify a cluster that has no `founding`."""
    ranks: tuple[tuple[str, int], ...] = ()
    """Pairs of (digest of the model's name, rank), with the newest last. Digests keep the file small."""
    founding: str = ""
    """The cluster's random id, or empty if it had none when the file was written."""
    addresses: tuple[str, ...] = ()
    """The last known addresses of the cluster's nodes."""

    @property
    def identity(self) -> ClusterIdentity:
        folders = frozenset(map(bytes.fromhex, self.folders))
        return ClusterIdentity(bytes.fromhex(self.cluster), folders, bytes.fromhex(self.founding))

    @property
    def secret_digest(self) -> bytes:
        """The SHA-256 digest of the secret. Servers store only this digest."""
        return hashlib.sha256(self.secret).digest()

    @property
    def first_sequence(self) -> int:
        return self.starts << 32

    def __repr__(self) -> str:  # Omit the secret, so that it never appears in logs or tracebacks.
        return f"Session(client={self.client.hex()}, starts={self.starts}, model={self.model!r}, rank={self.rank})"


@dataclass(frozen=True, slots=True)
class Remembered:
    """The cluster of a session file, and the addresses at which its nodes last were."""

    cluster: ClusterIdentity
    addresses: tuple[str, ...]

    def is_described_by(self, description: pb.ClusterDescription) -> bool:
        """Return whether the server is a member of this cluster. An empty server knows no data directory."""
        found = identity_of(description)
        return found.cluster == self.cluster.cluster and bool(found.folders) and not found.begun_anew(self.cluster)


def new(cluster: str, folders: Collection[bytes] = (), founding: bytes = b"") -> Session:
    """Create a session. It ends with this process unless it is written to a file."""
    client, secret = secrets.token_bytes(CLIENT_BYTES), secrets.token_bytes(SECRET_BYTES)
    return Session(cluster, client, secret, starts=1, folders=_written(folders), founding=founding.hex())


def _written(folders: Collection[bytes]) -> tuple[str, ...]:
    return tuple(folder.hex() for folder in sorted(folders)[:FOLDERS_MAX])


def _digest(model: str) -> str:
    return hashlib.sha256(composed(model).encode(errors="replace")).hexdigest()[:12]


class SessionInUse(SessionFileError):
    """Another client has locked the session file."""


def default_path(cluster: str, model: str, rank: int, *, any_rank: bool = False) -> Path:
    """Return the default session file of `paramserver worker` for this cluster, model and rank.

    With `any_rank`, `rank` only numbers this machine's workers.
    """
    state = os.environ.get("XDG_STATE_HOME") or "~/.local/state"
    # Replace characters that are unsafe in file names. Two model names can then become equal, so the file name also
    # includes a digest of the original name.
    safe = re.sub(r"[^A-Za-z0-9_-]", "_", model)[:40]
    digest = hashlib.sha256(model.encode()).hexdigest()[:8]
    own = f"any{rank}" if any_rank else f"rank{rank}"
    return Path(state).expanduser() / "paramserver" / f"{cluster[:12]}-{safe}-{digest}-{own}.session"


_open: weakref.WeakSet[SessionFile] = weakref.WeakSet()


class SessionFile:
    """An open and locked session file. It is thread-safe, and `close()` unlocks it."""

    def __init__(self, path: Path, session: Session, lock: int) -> None:
        self.path = path
        self.session = session
        self._lock: int | None = lock
        self._writing = threading.Lock()
        _open.add(self)

    @classmethod
    def open(
        cls,
        path: str | os.PathLike[str],
        cluster: str,
        folders: Collection[bytes] = (),
        *,
        founding: bytes = b"",
        renew: bool = False,
    ) -> SessionFile:
        """Resume the session in `path`, or create one there.

        Args:
            folders: The ids of the nodes' data directories.
            founding: The cluster's random id, if it is known.
            renew: Whether to start a new session, instead of failing, if the cluster has been recreated.

        Raises:
            SessionFileError: The file is in use, is invalid or belongs to another cluster.
        """
        place = checked_place(path)
        lock = _take_lock(place)
        try:
            found = _read(place)
            identity = ClusterIdentity(bytes.fromhex(cluster), frozenset(folders), founding)
            session = None if found is None else _taken_up(_of_cluster(found, cluster, place), identity, place, renew)
            session = session or new(cluster, folders, founding)
            _write(place, session)
        except BaseException:
            os.close(lock)
            raise
        return cls(place, session, lock)

    def rank_in(self, model: str) -> int | None:
        """Return the rank that this process or an earlier one last stored for the model, or None."""
        return dict(self.session.ranks).get(_digest(model))

    def note(self, model: str, rank: int) -> None:
        """Store the session's rank for `model` in the file.

        This does nothing after `close()`, because another process may own the file by then.
        """
        with self._writing:
            self._store(
                replace(self.session, model=model, rank=rank, ranks=_with_rank(self.session.ranks, model, rank))
            )

    def follow(self, cluster: ClusterIdentity, addresses: Iterable[str]) -> None:
        """Store the cluster's current identity and addresses. Like `note`, this does nothing after `close()`."""
        with self._writing:
            self._store(replace(_following(self.session, cluster), addresses=tuple(addresses)[:ADDRESSES_MAX]))

    def _store(self, session: Session) -> None:
        if self._lock is not None and session != self.session:
            _write(self.path, session)
            self.session = session

    def close(self) -> None:
        with self._writing:
            if self._lock is not None:
                os.close(self._lock)  # Closing the descriptor releases the lock.
                self._lock = None


def _with_rank(ranks: tuple[tuple[str, int], ...], model: str, rank: int) -> tuple[tuple[str, int], ...]:
    key = _digest(model)
    return (*(one for one in ranks if one[0] != key), (key, rank))[-RANKS_MAX:]


def noted_rank(path: Path, model: str) -> int | None:
    """Return the rank that the file stores for the model, or None. This works while another process holds the lock."""
    with contextlib.suppress(SessionFileError):
        if (found := _read(path)) is not None:
            return dict(_of_cluster(found, str(found.get("cluster")), path).ranks).get(_digest(model))
    return None


def remembered_in(path: Path) -> Remembered | None:
    """Return the cluster that the file names, or None. `SessionFile.open` reports any problem of the file."""
    with contextlib.suppress(SessionFileError):
        if (found := _read(path)) is not None:
            session = _of_cluster(found, str(found.get("cluster")), path)
            return Remembered(session.identity, session.addresses)
    return None


def checked_place(place: str | os.PathLike[str]) -> Path:
    """Expand and return the path, without creating anything. Raises SessionFileError if the path is unusable."""
    path = Path(os.path.expanduser(place))
    try:
        if path.is_dir():
            raise SessionFileError(f"session file {path}: is a directory, not a file", "specify a file inside it")
        if path.is_symlink():
            raise SessionFileError(f"session file {path}: is a symbolic link", "name the file itself")
        if path.exists() and not path.is_file():
            raise SessionFileError(f"session file {path}: is not a regular file", _CHOOSE)
        if path.parent.is_file():
            raise SessionFileError(f"session file {path}: {path.parent} is a file, not a directory", _CHOOSE)
    except OSError as error:
        raise SessionFileError(f"session file {path}: {error.strerror}", _CHOOSE) from None
    return path


def _take_lock(path: Path) -> int:
    lock_path = sibling(path, suffix=".lock")
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        # Lock a separate file. The session file is replaced on each start, which would discard a lock on it.
        lock = os.open(lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    except OSError as error:
        raise SessionFileError(f"session file {path}: {error.strerror}", _CHOOSE) from None
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(lock)
        if error.errno not in (errno.EAGAIN, errno.EACCES):
            raise SessionFileError(
                f"session file {path}: {error.strerror}", "use a file system that supports file locks"
            ) from None
        if any(one.path == path and one._lock is not None for one in list(_open)):
            raise SessionInUse(
                f"session file {path} is in use by another client of this process",
                "call paramserver.connect() once, and pass that client to each optimizer as servers=",
            ) from None
        if SESSION in os.environ and multiprocessing.parent_process() is not None:
            raise SessionFileError(
                f"session file {path} belongs to one rank, but the script has spawned processes that all use it",
                NO_SPAWN,
            ) from None
        raise SessionInUse(
            f"session file {path} is in use by another process",
            "stop that worker first, or give this one a session file of its own",
        ) from None
    return lock


def _read(path: Path) -> dict[str, Any] | None:
    try:
        file = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise SessionFileError(f"session file {path}: {error.strerror}", _CHOOSE) from None
    try:
        mode = stat.S_IMODE(os.fstat(file).st_mode)
        if mode & 0o077:
            raise SessionFileError(
                f"session file {path} has mode {mode:04o}: others may read its secret",
                f"chmod 600 {shlex.quote(str(path))}",
            )
        data = os.read(file, FILE_BYTES_MAX + 1)
    finally:
        os.close(file)
    try:
        found = json.loads(decoded(data)) if len(data) <= FILE_BYTES_MAX else None
    except TextFileError as error:
        raise SessionFileError(f"session file {path} cannot be read: {error}", _REMOVE) from None
    except ValueError:
        found = None
    if not isinstance(found, dict):
        raise _damaged(path)
    return found


def _of_cluster(found: dict[str, Any], cluster: str, path: Path) -> Session:
    if found.get("format") != FORMAT:
        raise SessionFileError(
            f"session file {path} has format {found.get('format')!r}, expected {FORMAT}",
            "use the release that wrote it, or remove it",
        )
    try:
        session = Session(
            cluster=str(found["cluster"]),
            client=bytes.fromhex(found["client"]),
            secret=bytes.fromhex(found["secret"]),
            starts=int(found["starts"]),
            model=str(found.get("model", "")),
            rank=None if found.get("rank") is None else int(found["rank"]),
            folders=tuple(map(str, found.get("folders", ()))),
            ranks=tuple((key, int(rank)) for key, rank in dict(found.get("ranks", ())).items()),
            founding=str(found.get("founding", "")),
            addresses=tuple(map(str, found.get("addresses", ()))),
        )
        _ = session.identity  # This checks that the ids are hexadecimal.
    except KeyError, TypeError, ValueError:
        raise _damaged(path) from None
    if session.rank is not None:  # Earlier releases store only `model` and `rank`, and not `ranks`.
        session = replace(session, ranks=_with_rank(session.ranks, session.model, session.rank))
    lengths = (len(session.client), len(session.secret))
    if lengths != (CLIENT_BYTES, SECRET_BYTES) or not 0 < session.starts < STARTS_MAX:
        raise _damaged(path)
    if session.cluster != cluster:
        raise SessionFileError(
            f"session file {path} belongs to cluster {session.cluster[:12]}, not to cluster {cluster[:12]}",
            "a new cluster needs a new session file; remove this one if the old cluster is gone",
        )
    return session


def _following(session: Session, cluster: ClusterIdentity) -> Session:
    folders = _written(cluster.folders) or session.folders
    return replace(session, folders=folders, founding=session.founding or cluster.founding.hex())


def _taken_up(session: Session, cluster: ClusterIdentity, path: Path, renew: bool) -> Session | None:
    """Return the session with `starts` incremented, or None if the cluster was recreated and `renew` is set."""
    if not session.identity.begun_anew(cluster):
        return replace(_following(session, cluster), starts=session.starts + 1)
    cause = f"cluster {session.cluster[:12]} was recreated since session file {path} was written"
    if not renew:
        hint = "its former models and ranks no longer exist; remove the file to use the new cluster"
        raise SessionFileError(cause, hint)
    log.warning("%s: its former models and ranks no longer exist, so a new session starts", cause)
    return None


def _damaged(path: Path) -> SessionFileError:
    return SessionFileError(f"session file {path} cannot be read", _REMOVE)


def _write(path: Path, session: Session) -> None:
    fields = asdict(session) | {"format": FORMAT, "client": session.client.hex(), "secret": session.secret.hex()}
    data = json.dumps(fields | {"ranks": dict(session.ranks)}, indent=1).encode() + b"\n"
    if len(data) > FILE_BYTES_MAX and session.addresses:
        _write(path, replace(session, addresses=session.addresses[:-1]))
        return
    try:
        write_atomically(path, data, mode=0o600)
    except OSError as error:
        raise SessionFileError(f"session file {path}: {error.strerror}", _CHOOSE) from None
