"""Reads and writes the files of a run, in a directory or behind an fsspec URL.

A run's directory has one subdirectory per version, with the file `manifest` and one file `share-FIRST_BLOCK` per
rank. The files of a version are never overwritten or renamed. `lists` describes the other files.
"""

from __future__ import annotations

import contextlib
import errno
import inspect
import os
import re
import secrets
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote, urlsplit

from paramserver.common.atomic_files import sync
from paramserver.common.checksum import Buffer, digest
from paramserver.errors import CheckpointError, InvalidArgument, ParameterServerError, ResourceExhausted

T = TypeVar("T")

SERVERS = "servers"
"""The value of `storage=` that keeps the tensors on the servers."""
MANIFEST, SHARE = "manifest", "share-"
VERSION = re.compile(r"\d+-\d+-[0-9a-f]+")
DIRECTORY = re.compile(r"([\w%.~-]+-)[0-9a-f]{8}-\d+")
PIECE_BYTES = 32 << 20
PART_BYTES = 64 << 20
"""The size of the parts of an upload to a URL. S3 allows 10,000 parts, and some stores require them to be equal."""
OBJECT_STORES = {"s3", "s3a", "gs", "gcs", "abfs", "abfss", "az", "oss"}
"""The protocols that have no directories. Their `mkdir` and `rmdir` concern buckets."""
UNSUPPORTED = errno.EPERM, errno.ENOSYS, errno.EOPNOTSUPP
"""How a mounted bucket rejects an operation that it lacks."""
NO_CACHE = "a mounted bucket must not cache listings (for rclone, pass --dir-cache-time 0s)"
FREE_SPACE = "free some space, lower keep=, or delete a version with `paramserver model delete RUN@VERSION`"


def normalized(location: str | os.PathLike[str]) -> str:
    """Return an absolute path or a URL. Raises InvalidArgument, whose message never repeats a URL."""
    text = os.fspath(location).removeprefix("file://")
    if not text:
        raise InvalidArgument("storage is empty", f"pass a directory, a URL or {SERVERS!r}")
    if "://" not in text:
        if found := re.match(r"([a-z][a-z0-9+]+):/", text):
            cause = f"the storage begins with {found[0]!r}, which is what pathlib makes of a {found[1]}:// URL"
            raise InvalidArgument(cause, "pass a URL as a string, or a directory of that name as an absolute path")
        return os.path.abspath(os.path.expanduser(text))
    if "::" in text or "?" in text or re.search(r"://[^/@]*:.*@", text):
        raise InvalidArgument(
            "the storage URL contains credentials, a query or a chain of protocols, and would be shown to readers",
            "pass credentials and options in the environment, such as AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL",
        )
    return text.rstrip("/")


def prefix_of(run: str) -> str:
    """Return how the directories of runs with this name begin."""
    plain = quote(run, safe="")
    return f"{plain if len(plain) <= 150 else digest([run.encode()]).hex()}-"


class Storage:
    """A directory. Its methods block, and raise CheckpointError, or ResourceExhausted if the storage is full."""

    def __init__(self, location: str, directory: str = "") -> None:
        if directory and not DIRECTORY.fullmatch(directory):
            raise CheckpointError(f"{directory!r} is not the name of a run's directory")
        self.location, self.directory = location, directory
        self.url = f"{location}/{directory}".rstrip("/")
        self._remote: Any = self._connect() if "://" in location else None
        self._has_directories = location.partition("://")[0] not in OBJECT_STORES

    def _connect(self, **options: bool) -> Any:
        try:
            import fsspec

            return fsspec.core.url_to_fs(self.location, use_listings_cache=False, **options)[0]
        except (ImportError, ValueError) as error:
            hint = "for S3, run pip install 'paramserver[s3]'; other protocols need their fsspec package"
            raise InvalidArgument(f"cannot open {urlsplit(self.location).scheme}:// URLs: {error}", hint) from None

    def _do(self, verb: str, name: str, work: Callable[[str], T]) -> T:
        """Call `work` with the path of `name`."""
        path = f"{self.url}/{name}".rstrip("/")
        try:
            try:
                return work(path)
            except Exception as error:
                if self._remote is None or not _may_be_credentials(error):
                    raise
            self._remote = self._connect(skip_instance_cache=True)  # A file system reads its credentials only once.
            return work(path)
        except ParameterServerError:
            raise
        except Exception as error:  # Each fsspec backend has its own exceptions.
            reason = getattr(error, "strerror", None) or str(error).partition("?")[0]
            reason = "it does not exist" if isinstance(error, FileNotFoundError) else reason
            if getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT):
                raise ResourceExhausted(f"cannot {verb} {path}: {reason}", FREE_SPACE) from None
            hint = "check the storage and its permissions" + f"; {NO_CACHE}" * (verb == "read" and self._remote is None)
            raise CheckpointError(f"cannot {verb} {path}: {reason}", hint) from None

    def make(self) -> None:
        """Create this directory. No other method does, so nothing is written below a mount that has gone."""

        def work(path: str) -> None:
            if self._remote is None:
                os.makedirs(path, exist_ok=True)
                _sync_directories(Path(path).parent)
            elif self._has_directories:
                self._remote.makedirs(path, exist_ok=True)

        self._do("create", "", work)

    def write(self, name: str, data: Buffer, progress: Callable[[], None] = lambda: None) -> None:
        """Write a file, and return when it is durable. `progress` is called after each piece."""
        view, nested = memoryview(data), "/" in name

        def work(path: str) -> None:
            if self._remote is None:
                if nested:
                    Path(path).parent.mkdir(exist_ok=True)
                _write(path, "wb", view, progress)
                _sync_directories(*Path(path).parents[: 1 + nested])
                return
            if nested and self._has_directories:
                self._remote.makedirs(path.rpartition("/")[0], exist_ok=True)
            size = PART_BYTES * (1 + len(view) // (10_000 * PART_BYTES))
            with self._remote.open(path, "wb", block_size=size) as file:
                for at in range(0, len(view), size):
                    file.write(view[at : at + size])
                    progress()

        self._do("write", name, work)

    def create(self, name: str, data: bytes) -> bool:
        """Write a small file unless it exists, and return whether it was written.

        This is atomic in a directory, and on an object store that supports conditional writes.
        """

        def work(path: str) -> bool:
            try:
                _create(path, data) if self._remote is None else self._create_remote(path, data)
            except Exception as error:  # Object stores report a failed condition in several ways.
                if isinstance(error, FileExistsError) or (self._remote is not None and name in self.names()):
                    return False
                raise
            return True

        return self._do("write", name, work)

    def _create_remote(self, path: str, data: bytes, retries: int = 6) -> None:
        pipe = getattr(self._remote, "_pipe_file", self._remote.pipe_file)
        try:
            if "mode" in inspect.signature(pipe).parameters:
                return self._remote.pipe_file(path, data, mode="create")
            if "overwrite" in inspect.signature(pipe).parameters:  # This is how adlfs takes the condition.
                return self._remote.pipe_file(path, data, overwrite=False)
        except Exception as error:
            if retries and "ConditionalRequestConflict" in f"{error} {error.__cause__}":  # S3 asks for a retry.
                time.sleep(2 / 2**retries)
                return self._create_remote(path, data, retries - 1)
            # The store, or an old botocore, may reject the condition itself.
            if getattr(error, "errno", None) != errno.ENOSYS and "IfNoneMatch" not in str(error):
                raise
        if self._remote.exists(path):
            raise FileExistsError
        return self._remote.pipe_file(path, data)

    def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        def work(path: str) -> bytes:
            if self._remote is not None:
                try:  # A range saves the request for the file's size.
                    return bytes(self._remote.cat_file(path, start=start, end=None if size is None else start + size))
                except OSError as error:
                    if error.errno == errno.EINVAL and self._remote.size(path) <= start:
                        return b""
                    raise
            with open(path, "rb") as file:
                file.seek(start)
                return file.read(size)

        return self._do("read", name, work)

    def names(self, name: str = "") -> list[str]:
        """List a subdirectory. One that does not exist is empty."""

        def work(path: str) -> list[str]:
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                found = os.listdir(path) if self._remote is None else self._remote.ls(path, detail=False)
                return [one.rstrip("/").rpartition("/")[2] for one in found]
            return []

        return self._do("list", name, work)

    def remove(self, name: str = "") -> None:
        """Delete a file, the manifest and shares of a version, or this directory if it is empty."""

        def unlink(path: str) -> None:
            # fsspec's `rm` would expand patterns in the path, and s3fs would ignore a refusal.
            with contextlib.suppress(FileNotFoundError):
                try:
                    os.unlink(path) if self._remote is None else self._remote.rm_file(path)
                except NotImplementedError:
                    hint = f"upgrade the package {type(self._remote).__module__.partition('.')[0]}"
                    raise CheckpointError(f"cannot delete {path}: its file system lacks rm_file", hint) from None

        if name and not VERSION.fullmatch(name):
            return self._do("delete", name, unlink)
        own = [f"{name}/{one}" for one in self.names(name) if name and re.fullmatch(rf"{MANIFEST}|{SHARE}\d+", one)]
        with ThreadPoolExecutor(16) as pool:  # Only an object store needs the threads, for its many slow requests.
            list((map if self._has_directories else pool.map)(lambda one: self._do("delete", one, unlink), own))
        if self._has_directories:
            with contextlib.suppress(Exception):  # It has other files, or is in a mounted bucket, which forbids this.
                (self._remote or os).rmdir(f"{self.url}/{name}".rstrip("/"))
        return None

    def free_bytes(self) -> int | None:
        """Return None if the room is unknown. A FUSE mount may report its cache, or zeros."""
        with contextlib.suppress(OSError):
            if self._remote is None and (usage := shutil.disk_usage(self.url)).total:
                device, mounts = os.stat(self.url).st_dev, Path("/proc/self/mountinfo").read_text(errors="replace")
                fuse = re.search(rf"(?m)^\d+ \d+ {os.major(device)}:{os.minor(device)} .* - fuse", mounts)
                return None if fuse else usage.free
        return None


def _may_be_credentials(error: Exception) -> bool:
    return isinstance(error, PermissionError) or bool(re.search(r"(?i)token|credential|bad request", str(error)))


def _write(path: str, mode: str, view: memoryview, progress: Callable[[], None] = lambda: None) -> None:
    with open(path, mode) as file:
        for at in range(0, len(view), PIECE_BYTES):
            file.write(view[at : at + PIECE_BYTES])
            if hasattr(os, "posix_fadvise"):  # The disk then writes while the next piece is copied.
                os.posix_fadvise(file.fileno(), at, PIECE_BYTES, os.POSIX_FADV_DONTNEED)
            progress()
        file.flush()
        os.fsync(file.fileno())


def _create(path: str, data: bytes) -> None:
    """A hard link makes the complete file appear at once. Mounted buckets have no links, but do so on closing."""
    temporary = f"{path}.{secrets.token_hex(4)}"
    try:
        _write(temporary, "xb", memoryview(data))
        try:
            os.link(temporary, path)
        except OSError as error:
            if error.errno not in (errno.EIO, *UNSUPPORTED):  # rclone 1.60 rejects a link with EIO.
                raise
            _write(path, "xb", memoryview(data))
    finally:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
    _sync_directories(Path(path).parent)


def _sync_directories(*paths: Path) -> None:
    for path in paths:
        try:
            sync(path)
        except OSError as error:
            if error.errno not in (errno.EINVAL, *UNSUPPORTED):
                raise
