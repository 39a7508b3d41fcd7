"""Lists the versions of a run whose tensors are in files, and decides which of them expire (J12 kept-versions)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from paramserver.model.run_versions import REVISION
from paramserver.worker.errors import Gone
from paramserver.worker.publish.runs.manifest import HISTORY_FORMAT, framed

KEEP = 5
BEST = "best"


@dataclass(frozen=True, slots=True)
class Version:
    """A kept version of a run.

    Attributes:
        step: The number of completed steps.
        size: The size in bytes.
        time: When it was stored, in seconds since 1970, or None if release 0.5.0 stored it.
        digest: The xxh3-128 hash of its manifest, in hexadecimal.
        path: Its subdirectory in the run's directory. It is empty for a version on the servers.
        names: Its milestone names, which keep it from expiring.
        metric: The value that was passed to `Run.keep_best`, if its names include "best".
    """

    step: int
    size: int
    time: float | None
    digest: str
    path: str = ""
    names: tuple[str, ...] = ()
    metric: float | None = None


def find(run: str, versions: Sequence[Version], which: int | str | None) -> Version:
    """Return the version with this step or milestone name, or the newest one for None. Raises Gone."""
    for one in reversed(versions):
        if which is None or str(which) in (str(one.step), *one.names):
            return one
    kept = ", ".join(" ".join((str(one.step), *(f"({name})" for name in one.names))) for one in versions)
    wanted = "version" if which is None else f"version {which}"
    raise Gone(f"run {run!r} keeps no {wanted}", f"its versions are: {kept or 'none'}")


@dataclass(frozen=True, slots=True)
class History:
    """What the servers store for a run in files. The job resumes from the last of `versions`."""

    location: str
    directory: str
    """The run's subdirectory of `location`."""
    versions: tuple[Version, ...] = ()
    number: int = 0
    """The number under which this list is published."""
    rollbacks: int = 0

    def to_bytes(self) -> bytes:
        return framed({"format": HISTORY_FORMAT, **asdict(self)})

    @classmethod
    def of(cls, fields: dict[str, Any]) -> History:
        versions = tuple(Version(**one | {"names": tuple(one["names"])}) for one in fields["versions"])
        return cls(fields["location"], fields["directory"], versions, fields["number"], fields["rollbacks"])

    def next(self, versions: Sequence[Version]) -> History:
        revision, step = divmod(self.number, REVISION)
        revision += bool(self.number) and versions[-1].step <= step
        return replace(self, versions=tuple(versions), number=revision * REVISION + versions[-1].step)


def named(versions: Sequence[Version], names: Sequence[str], metric: float | None) -> list[Version]:
    """Move these names to the newest version."""
    *older, newest = (replace(one, names=tuple(name for name in one.names if name not in names)) for one in versions)
    if BEST in names:
        older, newest = [replace(one, metric=None) for one in older], replace(newest, metric=metric)
    return [*older, replace(newest, names=(*newest.names, *names))]


def rolled_back(versions: Sequence[Version], to: Version) -> list[Version]:
    """Make `to` the newest version. Of the later versions, only the milestones remain."""
    earlier = versions[: versions.index(to)]
    return [*(one for one in versions if one != to and (one.names or (one in earlier and one.step < to.step))), to]


def thinned(versions: Sequence[Version], keep: int) -> list[Version]:
    """Return the milestones and at most `keep` other versions: the newest two, and older ones at growing distances."""
    newest = versions[-1]
    kept = [one for one in versions[:-1] if not one.names and one.step < newest.step] + [newest]
    while len(kept) > keep:
        # Drop the version whose neighbors have the most similar ages. The ages then approach a geometric series.
        ages = [newest.step, *(newest.step - one.step for one in kept)]
        del kept[min(range(len(kept) - 2), key=lambda at: ages[at] / ages[at + 2], default=0)]
    return [one for one in versions if one.names or one in kept]
