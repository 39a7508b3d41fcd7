"""Lists the parts of a Parquet directory that hold its rows, and omits those that no job has committed."""

from __future__ import annotations

import json
import logging
import re
from pathlib import Path

from paramserver.common.listing import listed
from paramserver.errors import CheckpointError

log = logging.getLogger("paramserver")

_OTHER_LISTS = ("_temporary", "__magic", "_spark_metadata", "_delta_log", ".hoodie", "metadata/*.metadata.json")
"""These mark an unfinished job, or a format that keeps its own list of valid parts."""
_JOB = re.compile(r"-tid-(\d+)-")
_EXPORT = "export it as Parquet"


def committed_parts(path: Path) -> list[Path]:
    """Return the files and subdirectories to read, which may be none. Raises CheckpointError."""
    for directory in _with_data_set(path):
        for mark in (one for pattern in _OTHER_LISTS for one in directory.glob(pattern)):
            whose = "the directory" if directory == path else repr(str(directory))
            cause = f"{whose} has {mark.relative_to(directory)}, so parts may be missing or outdated"
            raise CheckpointError(cause, _EXPORT)
    parts = sorted(path.glob("[!._]*"))
    if invalid := _invalid_on_databricks(path, [one.name for one in parts if not one.is_dir()]):
        log.warning("%s: skipping parts that are uncommitted or were replaced: %s", path, listed(sorted(invalid), ", "))
    return [one for one in parts if one.name not in invalid]


def _with_data_set(path: Path) -> list[Path]:
    """Return the directory, and its parents up to the data set's root if it is a partition such as `day=1`."""
    found = [path]
    while "=" in found[-1].absolute().name:
        found.append(found[-1].absolute().parent)
    return found


def _invalid_on_databricks(path: Path, names: list[str]) -> set[str]:
    """Spark on Databricks writes parts in place. `_started_ID` marks a job, and `_committed_ID` lists its changes.

    A cleanup removes both markers together with the invalid parts, so a part whose job has no marker is valid.
    """
    started = {one.name.removeprefix("_started_") for one in path.glob("_started_*")}
    commits = {one.name.removeprefix("_committed_"): _changes(one) for one in path.glob("_committed_*")}
    added = {name for own, _ in commits.values() for name in own}
    invalid = {name for _, removed in commits.values() for name in removed}
    unfinished = sorted(started - commits.keys())
    for name in set(names) - added - invalid:
        if job := _JOB.search(name):
            invalid |= {name} if job[1] in started or job[1] in commits else set()
        elif unfinished:
            cause = f"job {unfinished[0]} has started but not committed, and may have written {name!r}"
            raise CheckpointError(cause, f"delete that job's parts and its _started_ file, or {_EXPORT}")
    return invalid.intersection(names)


def _changes(commit: Path) -> tuple[set[str], set[str]]:
    """Return the names of the parts that a job has added and removed."""
    try:
        found = json.loads(commit.read_bytes())
        return set(found["added"]), set(found["removed"])
    except ValueError, KeyError, TypeError:
        raise CheckpointError(f"{commit.name} is corrupt, so the valid parts are unknown", _EXPORT) from None
