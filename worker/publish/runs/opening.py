"""Finds a run for a job or a command, and chooses between the servers and files. All functions block."""

from __future__ import annotations

import contextlib
import logging
import shlex
from collections.abc import Iterator
from typing import Any

from paramserver.errors import (
    CheckpointError,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    RankTaken,
    SpecMismatch,
)
from paramserver.model.spec import Mode
from paramserver.worker.api.client.client import Client
from paramserver.worker.publish.connection import hold
from paramserver.worker.publish.contents import Bytes
from paramserver.worker.publish.runs.file_store import FileShares, FileStore, delete_files
from paramserver.worker.publish.runs.history import History, Version, find
from paramserver.worker.publish.runs.kept import Kept
from paramserver.worker.publish.runs.lists import default_storage, directories, locate, newest_list
from paramserver.worker.publish.runs.manifest import Manifest, unframed
from paramserver.worker.publish.runs.reader import RunReader, ServerReader
from paramserver.worker.publish.runs.server_store import ServerShares, ServerStore
from paramserver.worker.publish.runs.storage import SERVERS, Storage, prefix_of
from paramserver.worker.publish.runs.store import BlockingCalls, Shares, Store
from paramserver.worker.transport.retry import TIMEOUT_S_MAX

log = logging.getLogger("paramserver")

NEW_DIRECTORY = "00000000-0"
"""How the directory of a new run ends. Release 0.6.0 put the cluster and the model there, and requires this form."""


def open_store(calls: BlockingCalls, name: str, storage: str | None, keep: int | None) -> Store:
    """Take the servers' lease, and find the run. This writes nothing to the storage. Raises RankTaken."""
    servers = ServerStore(calls, name, keep) if calls.client is not None else None
    try:
        return choose_store(name, servers, storage, keep)
    except BaseException:
        if servers is not None:
            servers.close()
        raise


def choose_store(name: str, servers: ServerStore | None, storage: str | None, keep: int | None) -> Store:
    """An existing run stays where it is, unless `storage` moves it off the servers."""
    known = servers.kept if servers else Kept(name)
    place = None if storage == SERVERS else storage or (None if known.versions else default_storage())
    if place is None and known.history is None:
        if servers is None:
            raise InvalidArgument(f"run {name!r} has neither servers nor a storage", "pass storage= or servers=")
        return servers
    found = locate(name, place, known.history, local=known.local)
    if found is None:
        assert place is not None
        files = Storage(place, prefix_of(name) + NEW_DIRECTORY)  # Local copies may descend from an empty list.
        return FileStore(name, newest_list(files)[0] or History(place, files.directory), keep, servers)
    if storage and storage not in (found.location, f"{found.location}/{found.directory}"):
        cause = f"run {name!r} keeps its versions in {found.location}, not in {storage}"
        raise InvalidArgument(cause, "omit storage=, or copy the run's directory there first")
    if known.versions and not known.history and found.identity not in {one.digest for one in known.versions}:
        raise FailedPrecondition(
            f"run {name!r} is at step {known.versions[-1].step} on the servers, "
            f"but {found.location} has a run of that name at step {found.versions[-1].step}",
            "choose another storage, or use `paramserver model delete` on the servers to continue the storage's run",
        )
    (store := FileStore(name, found, keep, servers)).report()
    return store


def shares_at(calls: BlockingCalls, address: Any) -> Shares:
    return ServerShares(calls) if address is None else FileShares(*address)


def on_servers(calls: BlockingCalls, name: str) -> Kept:
    """Return what the servers know of a run, which may be nothing."""
    with contextlib.suppress(NotFound, InvalidArgument):
        return calls.call(Kept.on_servers(calls.to, name)) if calls.client is not None else Kept(name)
    return Kept(name)


def find_run(calls: BlockingCalls, name: str, storage: str | None) -> Kept:
    """Return a run's versions, for reading. Raises NotFound or InvalidArgument if it has none."""
    if (kept := on_servers(calls, name).in_storage(storage)).versions:
        return kept
    if calls.client is None:
        raise NotFound(
            f"{storage or default_storage()} has no version of run {name!r}", "check the name and the storage"
        )
    return calls.call(Kept.on_servers(calls.to, name)).in_storage(storage)


@contextlib.contextmanager
def open_version(calls: BlockingCalls, name: str, which: int | str | None, storage: str | None) -> Iterator[RunReader]:
    """Open a step, a milestone or the newest version. The servers keep a version of theirs until the block ends."""
    kept = find_run(calls, name, storage)
    reader = calls.call(kept.open(find(name, kept.versions, which)))
    with contextlib.ExitStack() as stack:
        if isinstance(reader, ServerReader):
            stack.callback(calls.start(hold(reader.to, reader.model.model), TIMEOUT_S_MAX)._job.end)
        yield reader


def write_bytes(
    calls: BlockingCalls,
    name: str,
    data: Bytes,
    expected: bytes | None,
    storage: str | None = None,
    *,
    new: bool = False,
) -> int:
    """Store a complete version, and return the step at which the run then is.

    A run in files, or one that has reached that step, stays as it is. With `new`, the run must have no version.
    """
    manifest = Manifest.of(unframed(data.data, expected))
    with contextlib.closing(open_store(calls, name, storage, None)) as store:
        if store.versions and new:
            raise SpecMismatch(f"run {name!r} already exists", "choose another name, or delete that run")
        if not store.versions or (store.versions[-1].step < manifest.step and not isinstance(store, FileStore)):
            store.keep = 1  # A restore needs room for only this version.
            store.take_over()
            target, end = store.begin(manifest), len(manifest.digests) * manifest.block_bytes
            try:
                shares_at(calls, store.address).write(target, 0, data[:end], manifest)
                store.commit(target, manifest)
            except BaseException:
                store.abandon(target)
                raise
            store.tidy()
            return manifest.step
        return store.versions[-1].step


@contextlib.contextmanager
def _changing(calls: BlockingCalls, name: str, storage: str | None, *, beside_job: bool = False) -> Iterator[Store]:
    """Open an existing run for a command. The servers take part only if they know the run."""
    kept, servers = find_run(calls, name, storage), None
    if kept.published:
        with contextlib.suppress(*[RankTaken] * (beside_job and kept.history is not None)):
            servers = ServerStore(calls, name, None)
    try:
        store = FileStore(name, kept.history, None, servers) if kept.history else servers
        assert store is not None
        yield store
    finally:
        if servers is not None:
            servers.close()


def roll_back(calls: BlockingCalls, name: str, which: int | str, storage: str | None) -> Version:
    with _changing(calls, name, storage) as store:
        return store.roll_back(which)


def remove_version(calls: BlockingCalls, name: str, which: int | str, storage: str | None) -> Version:
    with _changing(calls, name, storage, beside_job=True) as store:
        return store.remove(which)


def delete_run(calls: BlockingCalls, name: str, storage: str | None, *, force: bool) -> None:
    """Delete a run on the servers, and then its files. If the latter fails, a call with the storage can repeat it."""
    known = on_servers(calls, name)
    try:
        history = find_run(calls, name, storage).history
    except CheckpointError as error:
        found = directories(place, name) if force and (place := storage or default_storage()) else []
        if len(found) == 1 and (known.history is None or known.history.directory == found[0].directory):
            history = History(found[0].location, found[0].directory)  # The run's list cannot be read.
        elif force and known.published:
            history = None
            log.warning("no files of run %r were deleted: %s", name, error.cause)
        else:
            raise CheckpointError(f"nothing was deleted: {error.cause}", error.hint) from None
    if calls.client is not None and (known.published or _is_placeholder(calls.client, name)):
        calls.client.delete(name, force=force, timeout=calls.timeout)
    if history is None:
        return
    files = Storage(history.location, history.directory)
    try:
        others = delete_files(files)
    except CheckpointError as error:
        flag = f"--storage {shlex.quote(files.url)}"
        hint = f"check the storage and its permissions, and repeat the deletion with {flag}"
        raise CheckpointError(f"the files of run {name!r} remain: {error.cause}", hint) from None
    if others:
        log.warning("%s remains, because it has files that are not the run's: %s", files.url, ", ".join(others))
    if known.history and known.history.location != history.location:
        log.warning("the files of run %r in %s were not deleted", name, known.history.location)


def _is_placeholder(client: Client, name: str) -> bool:
    """Return whether the servers have only the lease of a job that has not reported a version."""
    with contextlib.suppress(NotFound):
        model = client.describe(name)
        return model.spec.mode is Mode.PUBLISHED and not model.published
    return False
