"""Reads and writes the files of a run, in a directory or behind an fsspec URL.

A run's directory has one subdirectory per version, `STEP-LEASE_EPOCH-RANDOM`, with the file `manifest` and one file
`share-FIRST_BLOCK` per rank. No file is ever overwritten. `history-NUMBER` repeats the servers' list of versions, for
readers that have no servers.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

from paramserver.common.atomic_files import sync
from paramserver.common.checksum import Buffer, digest
from paramserver.worker.errors import CheckpointError, InvalidArgument, ParameterServerError, ResourceExhausted

SERVERS = "servers"
"""The value of `storage=` that keeps the tensors on the servers."""
MANIFEST, SHARE, HISTORY = "manifest", "share-", "history-"
VERSION = re.compile(r"\d+-(\d+)-[0-9a-f]+")
PIECE_BYTES = 32 << 20


def normalized(location: str | os.PathLike[str]) -> str:
    """Return an absolute path or a URL. Raises InvalidArgument, whose message never repeats a URL."""
    text = os.fspath(location).removeprefix("file://")
    if not text:
        raise InvalidArgument("storage is empty", f"pass a directory, a URL or {SERVERS!r}")
    if "://" not in text:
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
        if directory and not re.fullmatch(r"[\w%.~-]+-[0-9a-f]{8}-\d+", directory):
            raise CheckpointError(f"{directory!r} is not the name of a run's directory")
        self.location, self.directory = location, directory
        self.url = f"{location}/{directory}".rstrip("/")
        self._remote: Any = None
        if "://" in location:
            try:
                import fsspec

                self._remote = fsspec.core.url_to_fs(location, use_listings_cache=False)[0]
            except (ImportError, ValueError) as error:
                hint = "for S3, run pip install 'paramserver[s3]'; other protocols need their fsspec package"
                raise InvalidArgument(f"cannot open {urlsplit(location).scheme}:// URLs: {error}", hint) from None

    @contextlib.contextmanager
    def _at(self, name: str, verb: str) -> Iterator[str]:
        path = f"{self.url}/{name}".rstrip("/")
        try:
            yield path
        except ParameterServerError:
            raise
        except Exception as error:  # Each fsspec backend has its own exceptions.
            reason = getattr(error, "strerror", None) or str(error).partition("?")[0]
            reason = "it does not exist" if isinstance(error, FileNotFoundError) else reason
            if getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT):
                raise ResourceExhausted(f"cannot {verb} {path}: {reason}", "free some space, or lower keep=") from None
            raise CheckpointError(f"cannot {verb} {path}: {reason}", "check the storage and its permissions") from None

    def write(self, name: str, data: Buffer) -> None:
        """Create a file, and return when it is durable."""
        view = memoryview(data)
        with self._at(name, "write") as path:
            if self._remote is not None:
                with self._remote.open(path, "wb") as file:
                    for at in range(0, len(view), PIECE_BYTES):
                        file.write(view[at : at + PIECE_BYTES])
                return
            os.makedirs(os.path.dirname(path), exist_ok=True)
            with open(path, "wb") as file:
                for at in range(0, len(view), PIECE_BYTES):
                    file.write(view[at : at + PIECE_BYTES])
                    if hasattr(os, "posix_fadvise"):  # The disk then writes while the next piece is copied.
                        os.posix_fadvise(file.fileno(), at, PIECE_BYTES, os.POSIX_FADV_DONTNEED)
                file.flush()
                os.fsync(file.fileno())
            for parent in Path(path).parents[: name.count("/") + 2]:
                sync(parent)

    def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        with self._at(name, "read") as path:
            if self._remote is not None:
                return bytes(self._remote.cat_file(path, **_range(start, size)))
            with open(path, "rb") as file:
                file.seek(start)
                return file.read(size)

    def names(self, name: str = "") -> list[str]:
        """List a subdirectory. One that does not exist is empty."""
        with self._at(name, "list") as path, contextlib.suppress(FileNotFoundError):
            found = os.listdir(path) if self._remote is None else self._remote.ls(path, detail=False)
            return [one.rstrip("/").rpartition("/")[2] for one in found]
        return []

    def remove(self, name: str = "") -> None:
        with self._at(name, "delete") as path, contextlib.suppress(FileNotFoundError):
            if self._remote is not None:
                self._remote.rm(path, recursive=True)
            elif os.path.isdir(path):
                shutil.rmtree(path)
            else:
                os.unlink(path)

    def free_bytes(self) -> int | None:
        with self._at("", "inspect") as path:
            return shutil.disk_usage(path).free if self._remote is None else None


def _range(start: int, size: int | None) -> dict[str, int]:
    return {} if size is None else {"start": start, "end": start + size}
