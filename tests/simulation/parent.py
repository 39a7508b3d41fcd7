"""Replays a failing seed on the parent commit, to show whether the latest change caused the failure."""

import io
import json
import os
import shlex
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tools import changes

ROOT = Path(__file__).parents[2]
SEEDS_VARIABLE = "PARAMSERVER_TEST_SEEDS"


def parent_of(root):
    """Return the commit before the latest change, which may be uncommitted."""
    parent = "HEAD" if changes.changed(root, "HEAD") else "HEAD^"
    return changes.git(root, "rev-parse", "--short", parent).strip()


def run_on(root, commit, words, variables):
    """Run `python -m` with the files of a commit."""
    archive = subprocess.run(["git", "archive", commit], cwd=root, capture_output=True, check=True)
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    with tempfile.TemporaryDirectory() as directory, tarfile.open(fileobj=io.BytesIO(archive.stdout)) as sources:
        sources.extractall(directory)
        command, environment = [sys.executable, "-m", *words], inherited | variables | {"PYTHONPATH": directory}
        return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)


def verdict(words, root=ROOT):
    """Return a sentence on the result of these arguments of `paramserver`, which replay a seed, on the parent."""

    def failure_in(output):
        return json.loads(output.splitlines()[-1])["failure"].splitlines()[0] if output.rstrip().endswith("}") else ""

    return _verdict(root, ["paramserver", *words], {}, failure_in)


def verdict_of_test(test, seed, root=ROOT):
    """Return a sentence on the result of a test with a new seed on the parent, and how to repeat that test."""

    def failure_in(output):
        return next((line for line in output.splitlines() if line.startswith("FAILED ")), "")

    sentence = _verdict(root, ["pytest", "-q", "-rf", test], {SEEDS_VARIABLE: str(seed)}, failure_in)
    return f"{sentence}\n\nTo repeat it, run: {SEEDS_VARIABLE}={seed} pytest {shlex.quote(test)}"


def _verdict(root, words, variables, failure_in):
    try:
        commit = parent_of(root)
        replay = run_on(root, commit, words, variables)
    except subprocess.CalledProcessError:
        return "The seed was not replayed on the parent commit, because Git does not have that commit."
    if replay.returncode == 0:
        return f"The seed passes on the parent commit {commit}, so this change causes the failure, or exposes it."
    if replay.returncode == 1 and (failure := failure_in(replay.stdout)):
        return f"The seed also fails on the parent commit {commit}, so the fault is older than this change: {failure}"
    return f"The parent commit {commit} cannot run the seed: {replay.stderr.strip()}"
