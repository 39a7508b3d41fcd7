"""Stores a run's versions in files, with or without servers (J11 files-before-commit, J12 kept-versions).

Every change reads the newest list, and creates the next one exclusively. Files are deleted only after that, and only if
the list has given them up. The servers, if there are any, hold the lease and a copy of the list for readers.
"""

from __future__ import annotations

import contextlib
import logging
import re
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from paramserver.common.checksum import digest
from paramserver.errors import (
    CheckpointError,
    FailedPrecondition,
    Gone,
    NotFound,
    ParameterServerError,
    RankTaken,
    ResourceExhausted,
    Unavailable,
)
from paramserver.worker.publish.contents import Bytes
from paramserver.worker.publish.runs.history import (
    KEEP,
    History,
    Version,
    find_other,
    rolled_back,
    tag_of,
    thinned,
    undone,
    without,
)
from paramserver.worker.publish.runs.lists import COPY, LIST, last_sequence, newest_list, numbers, versions_among
from paramserver.worker.publish.runs.manifest import Manifest
from paramserver.worker.publish.runs.reader import FileReader
from paramserver.worker.publish.runs.server_store import ServerStore
from paramserver.worker.publish.runs.storage import FREE_SPACE, MANIFEST, SHARE, VERSION, Storage
from paramserver.worker.publish.runs.store import BlockingCalls, Shares, Store

log = logging.getLogger("paramserver")

ATTEMPTS = 20


class FileStore(Store):
    """`history` is the list that the caller has found. A new run has an empty one."""

    def __init__(self, name: str, history: History, keep: int | None, servers: ServerStore | None) -> None:
        self.name, self.keep, self._servers = name, keep or KEEP, servers
        self.files = Storage(history.location, history.directory)
        self._reported = servers.kept.history if servers else None
        self._inherited = servers.versions if servers and not self._reported else ()
        """The versions on the servers, from which a run that moves to files resumes."""
        self._job, self._lock = secrets.token_hex(8), threading.Lock()
        self._settled, self._has_stored = True, False
        self._offered: set[str] = set()
        """The uploads that an unconfirmed list may name."""
        self._abandoned: set[str] = set()
        self._deleted: set[str] = set()
        """A storage may still list a directory that has been emptied."""
        self._copied: History | None = None
        self.address = self.files.location, self.files.directory, history.sequence, history.job
        self._accept(history, [])

    def _accept(self, history: History, names: Sequence[str]) -> None:
        self._history, self._names = history, names
        self.versions = history.versions if history.head else (*history.versions, *self._inherited)
        self.head = history.head or (self._inherited[-1] if self._inherited else None)
        self.lineage = f"{history.identity}-{history.rollbacks}"

    # --- changing the list

    def _change(self, change: Callable[[History], History]) -> None:
        """Apply `change` to the newest list. It is repeated until it changes nothing, or its list is the newest."""
        if not self._lock.acquire(timeout=1):
            raise Unavailable(f"{self.files.location} has not responded to an earlier request", "check the storage")
        try:
            self._settled = False
            self._accept(*self._apply(change))
            self._settled = True
            self._offered.clear()
            with contextlib.suppress(ParameterServerError):  # `tidy` tries again, and reports a failure.
                self._write_copy()
            self.report()
        finally:
            self._lock.release()

    def _apply(self, change: Callable[[History], History]) -> tuple[History, list[str]]:
        for _ in range(ATTEMPTS):
            old, names = self._read()
            if (new := change(old)) == old:
                return old, names
            if new.versions != old.versions:
                number = max(old.number, self._servers.number if self._servers else 0)
                new = replace(new, number=number).next(new.versions)
            given_up = (one for one in names if old.lists(one) or old.has_given_up(one))
            new = replace(
                new,
                name=self.name,
                identity=new.identity or secrets.token_hex(8),
                sequence=max(old.sequence, last_sequence(names)) + 1,
                dropped=tuple(one for one in given_up if not new.lists(one) and one not in self._deleted),
            )
            # Old lists are deleted, so a list can be created although later ones exist. Only a listing reveals that.
            if self._create(old, new, names) and last_sequence(names := self.files.names()) == new.sequence:
                return new, names
        raise Unavailable(f"other processes keep changing the list of {self.files.url}", "stop the run's other jobs")

    def _read(self) -> tuple[History, list[str]]:
        found, names = newest_list(self.files, self._history if self._history.versions else None)
        if found is None and (self._history.sequence or self._history.versions):
            cause = f"the list of run {self.name!r} has disappeared from {self.files.url}"
            raise CheckpointError(cause, "mount that storage again, unless the run was deleted or moved")
        if found is not None and found.sequence < last_sequence(names) and found.job != self._job:
            found = replace(found, tag="")  # The corrupted list may name an upload with this tag.
        return found or self._history, names

    def _create(self, old: History, new: History, names: list[str]) -> bool:
        try:
            return self.files.create(f"{LIST}{new.sequence}", new.to_bytes())
        except ResourceExhausted:  # The copy of an intact list is the reserve for a full disk.
            self._delete(old, names)
            if f"{LIST}{old.sequence}" in names and History.from_bytes(self.files.read(f"{LIST}{old.sequence}")):
                self.files.remove(f"{COPY}{old.number}")
                self._copied = None
            return self.files.create(f"{LIST}{new.sequence}", new.to_bytes())

    def _write_copy(self) -> None:
        if self._copied != (history := self._history):
            if (name := f"{COPY}{history.number}") in self._names:
                self.files.remove(name)  # A mounted bucket may forbid overwriting.
            self._names = [*self._names, name]
            self.files.write(name, history.to_bytes())
            self._copied = history

    def report(self) -> None:
        """Give the servers a copy of the list, unless they have it."""
        history, old = self._history, self._reported
        same = old and (old.location, old.versions) == (history.location, history.versions)
        if self._servers is not None and (history.head if self._inherited else history.versions) and not same:
            try:
                self._servers.report(history)
                self._reported = history
            except RankTaken, NotFound:
                raise
            except ParameterServerError as error:
                message = "run %r has step %d in its storage, but could not report that to the servers: %s"
                log.warning(message, self.name, history.versions[-1].step, error.cause)

    def _check_lease(self) -> None:
        if self._servers is not None:
            self._servers.check_lease()

    def _own(self, history: History) -> History:
        self._check_lease()
        if history.job != self._job:
            step = history.versions[-1].step if history.versions else 0
            raise RankTaken(
                f"another job or a rollback has taken over run {self.name!r} in {self.files.location}, at step {step}",
                "the job that started last continues; to run both, give one another name or storage",
            )
        return history

    # --- deleting

    def _delete(self, history: History, names: Sequence[str]) -> None:
        """Delete what `history` has replaced. That is safe even if another job has taken over since."""
        errors: list[ParameterServerError] = []
        copies = {f"{COPY}{one}" for one in numbers(names, COPY) if one != history.number and history.sequence}
        for name in sorted(set(names) - self._deleted, reverse=True):  # Old lists go before their versions.
            listed = re.fullmatch(rf"{LIST}(\d+)(\.[0-9a-f]{{8}})?", name)
            old_list = listed and int(listed[1]) < history.sequence + bool(listed[2])
            if old_list or name in copies or (VERSION.fullmatch(name) and history.has_given_up(name)):
                try:
                    self.files.remove(name)
                    self._deleted.add(name)
                except ParameterServerError as error:
                    errors.append(error)
        self._deleted &= {one for one in names if VERSION.fullmatch(one)}
        if errors:
            raise errors[0]

    def _tidy(self) -> None:
        self._delete(self._history, self._names)
        self._write_copy()

    def tidy(self) -> None:
        try:
            self._tidy()
        except ParameterServerError as error:
            log.warning("run %r could not delete its expired files, or copy its list: %s", self.name, error.cause)

    # --- the job

    def take_over(self) -> None:
        def change(old: History) -> History:
            self._check_lease()
            if len({(one.head and one.head.path, one.rollbacks) for one in (old, self._history)}) > 1:
                cause = f"another job or a rollback has changed run {self.name!r} since this job opened it"
                raise FailedPrecondition(cause, "stop the other job if it still runs, and start this one again")
            identity = self._inherited[-1].digest if self._inherited and not old.head else old.identity
            return old if old.job == self._job else replace(old, job=self._job, identity=identity).retagged()

        if not self._history.versions:
            self.files.make()
        self._change(change)
        # Ranks that have found the head in a bucket share that bucket. Their mounts may now cache its listing.
        job = "" if self._history.head and self.files.free_bytes() is None else self._job
        self.address = self.files.location, self.files.directory, self._history.sequence, job
        self.tidy()
        history = self._history
        unknown = [one for one in self._names if not history.lists(one) and not history.has_given_up(one)]
        if unknown := versions_among(self.files, unknown):
            log.warning(
                "%s has versions that are not in its list, and will stay: %s", self.files.url, ", ".join(unknown)
            )

    def stored_step(self) -> int:
        if not self._settled:
            self._change(self._own)
            self.tidy()
        return self.head.step if self.head else 0

    def begin(self, manifest: Manifest) -> str:
        def trimmed(old: History) -> History:
            kept = {*thinned(old.versions, self.keep), *undone(old.versions)}
            return replace(self._own(old), versions=tuple(one for one in old.versions if one in kept))

        if not self._has_stored:
            older = [one for one in self._history.versions if not one.names]
            if len(older) - len(undone(self._history.versions)) > self.keep:  # A lower `keep` makes room.
                self._change(trimmed)
                self.tidy()
            needed = self.keep + 1 - len(older)
            if needed > 1 and (free := self.files.free_bytes()) is not None and free < needed * manifest.size:
                raise ResourceExhausted(f"{self.files.location} has {free:,} bytes free", FREE_SPACE)
        return self._own(self._history).new_path(manifest.step)

    def commit(
        self,
        target: Any,
        manifest: Manifest,
        names: Sequence[str] = (),
        metric: float | None = None,
        *,
        resumable: bool = True,
    ) -> None:
        named = digest([manifest.to_bytes()]).hex()
        version = Version(manifest.step, manifest.size, time.time(), named, target, resumable=resumable)

        def add(old: History) -> History:
            if self._own(old).lists(target):
                return old
            self._offered.add(target)  # This comes first, because `abandon` may run while the storage delays this call.
            if tag_of(target) != old.tag or target in self._abandoned:
                raise Unavailable(f"the upload of step {manifest.step} was given up, or overtaken by another version")
            return old.with_version(version, names, metric, self.keep if resumable else None).retagged()

        self._change(add)
        self._has_stored = True

    def abandon(self, target: Any) -> None:
        self._abandoned.add(target)
        with contextlib.suppress(ParameterServerError):  # The next version or job deletes it.
            if target in self._offered:  # Ending its tag decides whether it has become a version.
                self._change(lambda old: self._own(old).retagged() if old.tag == tag_of(target) else old)
                self.tidy()
            elif not self._history.lists(target):
                self.files.remove(target)

    def give_names(self, path: str, names: Sequence[str], metric: float | None, *, promote: bool = False) -> None:
        def change(old: History) -> History:
            version = self._in(self._own(old), path)
            if promote:
                return old.with_version(replace(version, resumable=True), names, metric, self.keep)
            return old.with_version(version, names, metric, None)

        self._change(change)

    def _in(self, history: History, path: str) -> Version:
        for one in history.versions:
            if one.path == path:
                return one
        raise Gone(f"run {self.name!r} no longer keeps the version {path}", "list its versions again")

    # --- commands

    def roll_back(self, which: int | str) -> Version:
        version, job = find_other(self.name, self.versions, which), secrets.token_hex(8)
        BlockingCalls(None, 0).call(FileReader(self.files, version).verify())

        def change(old: History) -> History:
            if old.job == job:
                return old
            versions = tuple(rolled_back(old.versions, self._in(old, version.path)))
            return replace(old, versions=versions, rollbacks=old.rollbacks + 1, job=job, headless=False).retagged()

        self._change(change)
        self.tidy()
        return version

    def remove(self, which: int | str) -> Version:
        version = find_other(self.name, self.versions, which)

        def change(old: History) -> History:  # The list keeps its job, which may be running.
            if not any(one.path == version.path and str(which) in (str(one.step), *one.names) for one in old.versions):
                return old
            return replace(old, versions=tuple(without(self.name, old.versions, self._in(old, version.path), which)))

        try:
            self._change(change)
        except ResourceExhausted:  # Even the reserve is not enough, so the files must go before the list.
            if change(self._read()[0]).lists(version.path):
                raise
            self.files.remove(version.path)
            self._change(change)
        self._tidy()
        return version

    def close(self) -> None:
        if self._servers is not None:
            self._servers.close()


def delete_files(files: Storage) -> list[str]:
    """Delete all versions and lists, and return the names of the other files, which stay."""
    names = files.names()
    # The lists go last, so that an interrupted deletion can be repeated.
    for pattern in (VERSION.pattern, rf"{COPY}\d+|{LIST}\d+\.[0-9a-f]{{8}}"):
        for name in filter(re.compile(pattern).fullmatch, names):
            files.remove(name)
    for number in reversed(numbers(names, LIST)):
        files.remove(f"{LIST}{number}")
    files.remove()
    return [one for one in files.names() if not VERSION.fullmatch(one) or files.names(one)]


class FileShares(Shares):
    def __init__(self, location: str, directory: str, sequence: int, job: str) -> None:
        self._files, self._list, self._job = Storage(location, directory), f"{LIST}{sequence}", job
        self.location, self.source = location, self._files.url

    def is_visible(self) -> bool:
        with contextlib.suppress(CheckpointError):  # On NFS, a lookup finds a new name before a listing does.
            if not self._job or self._job.encode() in self._files.read(self._list):
                return True
        return (found := newest_list(self._files)[0]) is not None and found.job == self._job

    def write(
        self,
        target: Any,
        first_block: int,
        data: Bytes,
        manifest: Manifest | None,
        progress: Callable[[], None] = lambda: None,
    ) -> None:
        if data.size:
            self._files.write(f"{target}/{SHARE}{first_block}", data.data, progress)
        if manifest is not None:
            self._files.write(f"{target}/{MANIFEST}", manifest.to_bytes(), progress)
