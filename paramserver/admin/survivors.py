"""Rebuilds the state machines of a cluster from the data directories of stopped servers, without changing them.

Each group is replayed to the end of its most up-to-date log, which would win an election. Entries beyond
the stored commit index are included, because that index lags behind the updates that were acknowledged.
"""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple, TypeVar

from paramserver.admin.backup_folder import BackupError, WrongFolder
from paramserver.consensus.core.interface import Entry, EntryKind
from paramserver.consensus.runtime.interface import StateMachine
from paramserver.consensus.storage.errors import SnapshotDamaged, StorageError
from paramserver.consensus.storage.filesystem import ReadOnlyFileSystem
from paramserver.consensus.storage.identity import read_identity
from paramserver.consensus.storage.snapshots import SnapshotFiles
from paramserver.consensus.storage.wal.recovery import load_entries, read_log
from paramserver.consensus.storage.wal.replay import GroupReplay
from paramserver.server import directory

M = TypeVar("M", bound=StateMachine)
FILES = ReadOnlyFileSystem()
SAME_AGE_S = 5
"""Directories whose last writes are at most this far apart count as equally old."""


class _Copy(NamedTuple):
    """One directory's replica of a group. Positions are (term, index)."""

    path: str
    log: GroupReplay

    @property
    def start(self) -> tuple[int, int]:
        return (0, 0) if (meta := self.log.snapshot) is None else (meta.term, meta.index)

    def positions(self) -> list[tuple[int, int]]:
        return [self.start, *((place.term, index) for index, place in self.log.prefix())]

    def entries(self, after: int, last: int) -> Iterator[Entry]:
        for index, place in self.log.prefix():
            if after < index <= last and place.kind is EntryKind.NORMAL:
                yield from load_entries(FILES, f"{self.path}/wal", [(index, place)], {index})

    def restore(self, machine: StateMachine) -> None:
        if self.log.snapshot is not None:
            files = SnapshotFiles(FILES, f"{self.path}/snapshots", read_only=True)
            if reason := files.distrusted(self.log.group):
                raise SnapshotDamaged(f"its state is known to be incorrect: {reason}")
            machine.restore(files.read(self.log.group, self.log.snapshot.snapshot_id))


def _known_commit(copies: Sequence[_Copy]) -> int:
    return max(max(one.log.hard_state.commit, one.start[1]) for one in copies)


class Survivors:
    """The logs in some data directories of one cluster. The constructor raises `BackupError`."""

    def __init__(self, paths: Sequence[str], report: Callable[[str], None]) -> None:
        self._report = report
        self._copies: dict[int, list[_Copy]] = {}
        self.data_groups = 0
        known = {path: self._read(path) for path in paths}
        self.cluster, self.uuids = max(known.values(), key=lambda one: len(one[1]))
        # A recreated cluster keeps its derived id, but shares no random id with its predecessor.
        for path, (cluster, uuids) in known.items():
            if cluster != self.cluster or not uuids & self.uuids:
                raise WrongFolder(f"{path!r} belongs to another cluster than the other directories", "leave it out")
        self._report_ages(paths)

    def _report_ages(self, paths: Sequence[str]) -> None:
        """Report when each log was last written and how far it is behind, and warn if the directories differ."""
        written_s = {path: max(file.stat().st_mtime for file in Path(path, "wal").iterdir()) for path in paths}
        behind = dict.fromkeys(paths, 0)
        for copies in self._copies.values():
            commit = _known_commit(copies)
            for copy in copies:
                behind[copy.path] += max(0, commit - copy.positions()[-1][1])
        for path in paths:
            when = datetime.fromtimestamp(written_s[path], UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
            age = timedelta(seconds=max(0, round(time.time() - written_s[path])))
            lacks = f"; it lacks {behind[path]} committed entries that others have" if behind[path] else ""
            self._report(f"{path}: age {age}, last written {when}{lacks}")
        if any(behind.values()) or max(written_s.values()) - min(written_s.values()) > SAME_AGE_S:
            self._report("WARNING: the directories differ in age; a model that needs an older one loses later steps")

    def _read(self, path: str) -> tuple[str, set[str]]:
        """Read a directory's log. Return its cluster's derived id, and the random ids of the cluster and its nodes."""
        self._report(f"reading the log in {path}")
        try:
            log = read_log(FILES, f"{path}/wal", None)
        except StorageError as error:
            raise BackupError(str(error).partition(";")[0], "keep that directory, and pass only the others") from None
        if log.head is None:
            raise WrongFolder(f"{path!r} has no log", "pass only the other directories")
        for group, replay in log.groups.items():
            self._copies.setdefault(group, []).append(_Copy(path, replay))
            if replay.damage:
                self._report(f"{path} may have lost entries of {replay.damage.partition(';')[0]}")
        uuids, groups = {log.head.node_uuid.hex()}, [self.data_groups, *log.groups]
        with contextlib.suppress(StorageError):
            identity = read_identity(FILES, path)
            uuids.update(filter(None, [*identity["peers"].values(), identity.get("founding")]))
            groups += map(int, re.findall(r"groups (\d+)", identity.get("terms", "")))
        with contextlib.suppress(StorageError):
            groups += [one.group for one in found.groups] if (found := directory.load(FILES, path)) else []
        self.data_groups = max(groups)
        return log.head.cluster.hex(), uuids

    def replay(self, group: int, new: Callable[[], M]) -> M | None:
        """Return the group's last state, or None if no usable copy survives.

        The replay starts at the oldest intact snapshot of any directory that connects to the chosen log, so that the
        machine sees as many steps as possible. Logs that share a position are equal up to it.
        """
        copies = self._copies.get(group, [])
        for tail in sorted(copies, key=lambda one: one.positions()[-1], reverse=True):
            for base in sorted(copies, key=lambda one: one.start):
                if tail.start not in base.positions() and base.start not in tail.positions():
                    continue
                machine, last = new(), tail.positions()[-1][1]
                try:
                    base.restore(machine)
                    for entries in base.entries(0, tail.start[1]), tail.entries(base.start[1], last):
                        for entry in entries:
                            machine.apply(entry)
                except StorageError as error:
                    self._report(f"group {group}: a copy is unusable: {error}")
                    continue
                commit = _known_commit(copies)
                self._report(f"group {group}: replayed {tail.path} to index {last}; known commit index: {commit}")
                return machine
        self._report(f"group {group}: no usable copy survives")
        return None
