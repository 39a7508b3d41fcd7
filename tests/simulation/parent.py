"""Replays a failing seed on the parent commit, to show whether the latest change caused the failure."""

import io
import json
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tools import changes

ROOT = Path(__file__).parents[2]
PACKAGES = ("consensus", "paramserver", "worker")


def parent_of(root):
    """Return the commit before the latest change, which may be uncommitted."""
    parent = "HEAD" if changes.changed(root, "HEAD") else "HEAD^"
    return changes.git(root, "rev-parse", "--short", parent).strip()


def run_on(root, commit, words):
    """Run `paramserver` with the sources of a commit."""
    archive = subprocess.run(["git", "archive", commit, *PACKAGES], cwd=root, capture_output=True, check=True)
    with tempfile.TemporaryDirectory() as directory, tarfile.open(fileobj=io.BytesIO(archive.stdout)) as sources:
        sources.extractall(directory)
        command, environment = [sys.executable, "-m", "paramserver", *words], os.environ | {"PYTHONPATH": directory}
        return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)


def verdict(words, root=ROOT):
    """Return a sentence on the result of these arguments of `paramserver`, which replay a seed, on the parent."""
    try:
        commit = parent_of(root)
        replay = run_on(root, commit, words)
    except subprocess.CalledProcessError:
        return "The seed was not replayed on the parent commit, because Git does not have that commit."
    if replay.returncode == 0:
        return f"The seed passes on the parent commit {commit}, so this change causes the failure, or exposes it."
    if replay.returncode == 1 and replay.stdout.rstrip().endswith("}"):
        failure = json.loads(replay.stdout.splitlines()[-1])["failure"].splitlines()[0]
        return f"The seed also fails on the parent commit {commit}, so the fault is older than this change: {failure}"
    return f"The parent commit {commit} cannot run the seed: {replay.stderr.strip()}"
