"""Finds a run in its storage, and reads its newest list of versions. All functions block.

The file `list-SEQUENCE` with the highest number is the truth. It is created exclusively, which orders all changes to
the run. `history-NUMBER` is a copy, which replaces a corrupted list. Release 0.6.0 reads and writes only that file.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from urllib.parse import unquote

from paramserver.common import rehearsal
from paramserver.errors import CheckpointError, FailedPrecondition, InvalidArgument
from paramserver.worker.environment import STORAGE
from paramserver.worker.publish.runs.history import History
from paramserver.worker.publish.runs.storage import (
    DIRECTORY,
    MANIFEST,
    SERVERS,
    VERSION,
    Storage,
    normalized,
    prefix_of,
)

log = logging.getLogger("paramserver")

LIST, COPY = "list-", "history-"


def numbers(names: Iterable[str], prefix: str) -> list[int]:
    """Return the numbers of the lists or of the copies, beginning with the highest."""
    return sorted((int(found[1]) for one in names if (found := re.fullmatch(rf"{prefix}(\d+)", one))), reverse=True)


def last_sequence(names: Iterable[str]) -> int:
    return max(numbers(names, LIST), default=0)


def versions_among(files: Storage, names: Iterable[str]) -> list[str]:
    return sorted(one for one in names if VERSION.fullmatch(one) and MANIFEST in files.names(one))


def newest_list(files: Storage, recorded: History | None = None) -> tuple[History | None, list[str]]:
    """Return the newest list, and the names in the run's directory. `recorded` is the servers' copy of the list."""
    names = files.names()
    while True:
        try:
            found = _newest(files, names)
            break
        except CheckpointError:  # A job may have replaced the list since it was listed.
            if set(names) == set(names := files.names()):
                raise
    # Release 0.6.0 committed a list on the servers before it wrote the file.
    unadopted = recorded and not recorded.sequence and not (found and (found.sequence or found.continues(recorded)))
    if recorded and unadopted and recorded.versions[-1].path in names:
        found = recorded
    return found and replace(found, location=files.location, directory=files.directory), names


def _run_in(files: Storage, recorded: History | None = None) -> History | None:
    """Return the list if it has a version. Versions without a list must not pass for a new run."""
    found, names = newest_list(files, recorded)
    if found is None and (orphans := versions_among(files, names)):
        raise CheckpointError(
            f"{files.url} has versions, such as {orphans[0]}, but its list of them is missing or corrupted",
            f"restore the file {LIST}* or {COPY}*, or delete the run with `paramserver model delete --force`",
        )
    return found if found and found.versions else None


def _newest(files: Storage, names: Sequence[str]) -> History | None:
    lists = (History.from_bytes(files.read(f"{LIST}{one}")) for one in numbers(names, LIST))
    first = next(filter(None, lists), None)
    intact = first is not None and first.sequence == last_sequence(names)
    wanted = [one for one in numbers(names, COPY) if not (first and intact) or one > first.number]
    found = list(filter(None, [first, *(History.from_bytes(files.read(f"{COPY}{one}")) for one in wanted)]))
    best = max(found, key=lambda one: (one.sequence, one.number), default=None)
    if best is not None and best.sequence < last_sequence(names):
        log.warning("%s/%s%d is corrupted, so the list before it counts", files.url, LIST, last_sequence(names))
    # A job of release 0.6.0, whose lists have no sequence, may have continued the run.
    return max((one for one in found if one is best or not one.sequence), key=lambda one: one.number, default=None)


def directories(location: str, name: str | None = None) -> list[Storage]:
    """Return the directories of the runs in a storage. `location` may also be the directory of one run."""

    def fits(directory: str) -> bool:
        return bool(found := DIRECTORY.fullmatch(directory)) and (name is None or found[1] == prefix_of(name))  # type: ignore[index]

    parent, _, last = location.rpartition("/")
    found = [Storage(location, one) for one in sorted(Storage(location).names()) if fits(one)]
    return found or ([Storage(parent, last)] if fits(last) else [])


def name_of(history: History) -> str:
    return history.name or unquote(history.directory.rsplit("-", 2)[0])


def all_in(location: str) -> Iterator[History]:
    """Yield the list of each run that has a version, and warn about those that cannot be read."""
    for files in directories(location):
        try:
            if found := _run_in(files):
                yield found
        except CheckpointError as error:
            log.warning("%s", error.cause)


def find_in(location: str, name: str, recorded: History | None = None) -> History | None:
    """Return the list of the run with this name, or None if the storage has no version of it."""
    if recorded and (own := _run_in(Storage(location, recorded.directory), recorded)):
        return own
    found = [one for files in directories(location, name) if (one := _run_in(files, recorded))]
    if len(found) > 1:
        runs = ", ".join(f"{one.directory} at step {one.versions[-1].step}" for one in found)
        cause = f"{location} has several runs named {name!r}: {runs}"
        raise InvalidArgument(cause, "pass one of these directories as the storage")
    return found[0] if found else None


def default_storage() -> str | None:
    if (text := os.environ.get(STORAGE, "")) in ("", SERVERS):
        return None
    agenda = rehearsal.current()  # A script may have set the variable to the storage of its real run.
    return normalized(f"{agenda.directory}/runs" if agenda else text)


def locate(name: str, storage: str | None, recorded: History | None, *, local: bool) -> History | None:
    """Return a run's list from `storage`, or from the storage that the environment or the servers name.

    The servers' record is followed only to a directory, and only if they are `local`. Another user's job could
    otherwise make this process open any path or host. None means that neither the servers nor the storage have the run.
    """
    if recorded is None:
        return find_in(place, name) if (place := storage or default_storage()) else None
    places = [one for one in (default_storage(), local and "://" not in recorded.location and recorded.location) if one]
    found = find_in(storage, name, recorded) if storage else None
    if found is None:
        # After a move, the environment may still name the old copy.
        copies = filter(None, (find_in(one, name, recorded) for one in dict.fromkeys(places)))
        usable = (one for one in copies if one.continues(recorded) or one.location == recorded.location)
        found = max(usable, key=lambda one: (one.continues(recorded), one.sequence, one.number), default=None)
    if found is None and recorded.location in (storage, *places):
        raise CheckpointError(
            f"the files of run {name!r} are missing from {recorded.location}/{recorded.directory}",
            "mount that storage, or pass its new location; to begin again, use `paramserver model delete --force`",
        )
    if found is None:
        raise FailedPrecondition(
            f"run {name!r} keeps its versions in {recorded.location}",
            f"to allow access, pass that location or a copy of it as the storage, or set {STORAGE} to it",
        )
    if not found.continues(recorded):
        message = "run %r is at step %d in %s, although the servers last saw step %d in %s; the storage's list counts"
        log.warning(
            message, name, found.versions[-1].step, found.location, recorded.versions[-1].step, recorded.location
        )
    return found
