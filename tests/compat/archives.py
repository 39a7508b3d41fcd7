"""Unpacks the stored releases and data directories."""

import fcntl
import hashlib
import re
import tarfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
UNPACKED = HERE.parents[1] / "build/releases"
STORED_FLAGS = ("--groups", "2", "--segment-bytes", str(1 << 20))
"""The flags of the server that wrote the directories in `data-COMMIT.tar.xz` and `runs-COMMIT.tar.xz`."""


def unpack(archive, directory):
    with tarfile.open(archive) as stored:
        stored.extractall(directory)


def releases():
    """Return the commits of all releases, newest first. The changelog's first section describes the code under test."""
    changelog = (HERE.parents[1] / "CHANGELOG.md").read_text()
    return re.findall(r"^(?:Commit|\| [\d.]+ \| [\d-]+ \|) `(\w+)`", changelog, re.MULTILINE)


def previous_release():
    return releases()[0]


def environment_of(commit):
    """Return the variables with which a process imports that release.

    All tests share one copy of its sources, because compiling them takes longer than starting a server.
    """
    archive = HERE / f"release-{commit}.tar.xz"
    directory = UNPACKED / f"{commit}-{hashlib.sha256(archive.read_bytes()).hexdigest()[:16]}"
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (complete := directory / "complete").exists():
            unpack(archive, directory)
            complete.touch()
    return {"PYTHONPATH": str(directory), "PYTHONSAFEPATH": "1"}
