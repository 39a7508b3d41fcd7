"""Lists the versions of a run whose tensors are in files, and decides which of them expire (J12 kept-versions)."""

from __future__ import annotations

import json
import secrets
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from paramserver.common.checksum import digest
from paramserver.errors import FailedPrecondition, Gone, ProtocolError
from paramserver.model.run_versions import REVISION
from paramserver.worker.publish.runs.manifest import HISTORY_FORMAT, LENGTH, framed

KEEP = 5
BEST = "best"
ENDED_TAGS = 8


@dataclass(frozen=True, slots=True)
class Version:
    """A kept version of a run.

    Attributes:
        step: The number of completed steps.
        size: The size in bytes.
        time: When it was stored, in seconds since 1970, or None if the version does not record that.
        digest: The xxh3-128 hash of its manifest, in hexadecimal.
        path: Its subdirectory in the run's directory. It is empty for a version on the servers.
        names: Its milestone names, which keep it from expiring.
        metric: The value that was passed to `Run.keep_best`, if its names include "best".
        resumable: False for a milestone that was stored within an iteration. A restart passes over it.
    """

    step: int
    size: int
    time: float | None
    digest: str
    path: str = ""
    names: tuple[str, ...] = ()
    metric: float | None = None
    resumable: bool = True


def find(run: str, versions: Sequence[Version], which: int | str | None) -> Version:
    """Return the version with this step or milestone name, or the newest one for None. Raises Gone."""
    for one in reversed(versions):
        if which is None or str(which) in (str(one.step), *one.names):
            return one
    kept = ", ".join(" ".join((str(one.step), *(f"({name})" for name in one.names))) for one in versions)
    wanted = "version" if which is None else f"version {which}"
    raise Gone(f"run {run!r} keeps no {wanted}", f"its versions are: {kept or 'none'}")


def find_other(run: str, versions: Sequence[Version], which: int | str) -> Version:
    """Like `find`, but a step prefers a version without names, because the others can be selected by their names."""
    unnamed = [one for one in versions if not one.names and str(one.step) == str(which)]
    return find(run, unnamed or versions, which)


@dataclass(frozen=True, slots=True)
class History:
    """The list of a run in files. The job resumes from the last of `versions`.

    The lists of release 0.6.0 end with `rollbacks`, and that release ignores the later fields.
    """

    location: str
    directory: str
    """The run's subdirectory of `location`."""
    versions: tuple[Version, ...] = ()
    number: int = 0
    """The number under which this list is published. It increases whenever `versions` changes."""
    rollbacks: int = 0
    name: str = ""
    identity: str = ""
    """Distinguishes runs of one name. For a run that has moved off the servers, it is its last digest there."""
    sequence: int = 0
    """The position of this list among all lists of the run."""
    job: str = ""
    """The only job that may add a version to this list."""
    tag: str = ""
    """A part of the path of each upload that can still become the next version."""
    ended: tuple[str, ...] = ()
    """The last tags before `tag`. An unlisted upload with one of them can never become a version."""
    dropped: tuple[str, ...] = ()
    """The paths that an earlier list has given up, and that may still exist."""
    headless: bool = False
    """Whether no version can be resumed yet, because all are milestones from within an iteration."""

    @property
    def head(self) -> Version | None:
        """The version from which a job resumes."""
        return self.versions[-1] if self.versions and not self.headless else None

    def to_bytes(self) -> bytes:
        fields: dict[str, Any] = {"format": HISTORY_FORMAT, **asdict(self)}
        # Release 0.6.0 rejects a version with more fields.
        fields["unresumable"] = [one["path"] for one in fields["versions"] if not one.pop("resumable")]
        return framed(fields | {"checksum": _checksum(fields)})

    @classmethod
    def of(cls, fields: dict[str, Any]) -> History:
        known = {key: fields[key] for key in cls.__slots__ if key in fields}
        known["versions"] = [
            Version(**one | {"names": tuple(one["names"])}, resumable=one["path"] not in fields.get("unresumable", ()))
            for one in fields["versions"]
        ]
        return cls(**{key: tuple(one) if isinstance(one, list) else one for key, one in known.items()})  # type: ignore[arg-type]

    @classmethod
    def from_bytes(cls, data: bytes) -> History | None:
        """Return None if the bytes are incomplete or corrupted."""
        try:
            fields = dict(json.loads(data[: -LENGTH.size]))
            if fields.keys() & {"sequence", "checksum"} and fields.pop("checksum") != _checksum(fields):
                return None
            if fields["format"] != HISTORY_FORMAT:
                raise ProtocolError(f"the run's list has the unknown format {fields['format']}", "upgrade this client")
            return cls.of(fields)
        except ValueError, KeyError, TypeError:
            return None

    def next(self, versions: Sequence[Version]) -> History:
        revision, step = divmod(self.number, REVISION)
        revision += versions[-1].step <= step
        return replace(self, versions=tuple(versions), number=revision * REVISION + versions[-1].step)

    def continues(self, other: History) -> bool:
        """Return whether this is a list of the same run as `other`, and at least as new."""
        if not other.sequence:
            return self.directory == other.directory and self.number >= other.number
        return self.versions == other.versions or (self.identity == other.identity and self.sequence >= other.sequence)

    def new_path(self, step: int) -> str:
        # The 0 takes the place of a lease epoch, and keeps a job of release 0.6.0 from deleting the version.
        return f"{step}-0-{self.tag}{secrets.token_hex(4)}"

    def with_version(self, version: Version, names: Sequence[str], metric: float | None, keep: int | None) -> History:
        """List a version if it is new, and move the names to it. With `keep`, it becomes the head; others expire."""
        versions, head = list(self.versions), self.head
        if keep is not None:
            versions = [*(one for one in versions if one not in undone(versions) and one.path != version.path), version]
        elif not self.lists(version.path):
            versions.insert(len(versions) - bool(head), version)
        versions = named(versions, version.path, names, metric)
        versions = [one for one in versions if one.names or one.resumable or one is versions[-1]]
        kept = thinned(versions, keep) if keep else versions if head else sorted(versions, key=lambda one: one.step)
        return replace(self, versions=tuple(kept), headless=keep is None and head is None)

    def retagged(self) -> History:
        """End all uploads that have begun."""
        ended = (*self.ended, self.tag)[-ENDED_TAGS:] if self.tag else self.ended
        return replace(self, tag=secrets.token_hex(4), ended=ended)

    def lists(self, path: str) -> bool:
        return any(one.path == path for one in self.versions)

    def has_given_up(self, path: str) -> bool:
        """Return whether it is proven that no later list can name this path (J11 files-before-commit)."""
        return (path in self.dropped or tag_of(path) in self.ended) and not self.lists(path)


def tag_of(path: str) -> str:
    return path.partition("-0-")[2][:-8]


def _checksum(fields: dict[str, Any]) -> str:
    return digest([json.dumps(fields).encode()]).hex()


def named(versions: Sequence[Version], path: str, names: Sequence[str], metric: float | None) -> list[Version]:
    """Move these names to the version with this path."""

    def renamed(one: Version) -> Version:
        others, own = tuple(name for name in one.names if name not in names), one.path == path
        new_metric = one.metric if BEST not in names else metric if own else None
        return replace(one, names=(*others, *names) if own else others, metric=new_metric)

    return list(map(renamed, versions))


def rolled_back(versions: Sequence[Version], to: Version) -> list[Version]:
    """Make `to` the version to resume from. The later ones remain until the next version is stored."""
    return [*sorted((one for one in versions if one != to), key=lambda one: (one.step, one.time)), to]


def undone(versions: Sequence[Version]) -> list[Version]:
    """Return the versions that remain only so that a rollback can be undone."""
    return [one for one in versions[:-1] if not one.names and one.step >= versions[-1].step]


def without(run: str, versions: Sequence[Version], version: Version, name: int | str) -> list[Version]:
    """Remove a version. If `name` is its milestone and the version is still needed, remove only that name."""
    names = tuple(one for one in version.names if one != name)
    if names != version.names and (names or version == versions[-1]):
        renamed = replace(version, names=names, metric=None if name == BEST else version.metric)
        return [renamed if one == version else one for one in versions]
    if version == versions[-1]:
        cause = f"run {run!r} resumes from step {version.step}, so that version cannot be deleted"
        raise FailedPrecondition(cause, "roll back to another version first, or delete the run")
    return [one for one in versions if one != version]


def thinned(versions: Sequence[Version], keep: int) -> list[Version]:
    """Return the milestones and at most `keep` other versions: the newest two, and older ones at growing distances."""
    newest = versions[-1]
    kept = [one for one in versions[:-1] if not one.names and one.step < newest.step] + [newest]
    while len(kept) > keep:
        # Drop the version whose neighbors have the most similar ages. The ages then approach a geometric series.
        ages = [newest.step, *(newest.step - one.step for one in kept)]
        del kept[min(range(len(kept) - 2), key=lambda at: ages[at] / ages[at + 2], default=0)]
    return [one for one in versions if one.names or one in kept]
