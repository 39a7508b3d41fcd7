"""Describes how the working tree differs from a commit, for `make check` and `make test-long`."""

from __future__ import annotations

import hashlib
import os
import subprocess
from pathlib import Path


def git(root: Path, *words: str) -> str:
    """Return Git's output. Raises `subprocess.CalledProcessError` if it fails."""
    return os.fsdecode(subprocess.run(["git", *words], cwd=root, capture_output=True, check=True).stdout)


def listed(root: Path, *which: str) -> set[str]:
    """Return the files that these options of `git ls-files` select, except ignored ones."""
    return set(git(root, "ls-files", "-z", "--exclude-standard", *which).split("\0")) - {""}


def changed(root: Path, commit: str) -> list[str]:
    """Return the changed, deleted and untracked files. A renamed file appears under both names."""
    tracked = git(root, "diff", "--name-only", "--no-renames", "-z", commit, "--").split("\0")
    return sorted({*tracked, *listed(root, "--others")} - {""})


def fingerprint(root: Path) -> str:
    """Return a digest of the current commit and of all uncommitted changes."""
    state: list[object] = [git(root, "rev-parse", "HEAD")]
    for name in changed(root, "HEAD"):
        path = root / name
        state += [name, path.is_symlink() and path.readlink()]
        if path.is_file():
            state += [path.stat().st_mode, hashlib.sha256(path.read_bytes()).digest()]
    return hashlib.sha256(repr(state).encode()).hexdigest()
