"""Starts real daemons for a test, inside the private network that tools/test_deploy.sh creates."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from paramserver.processes.child import Child

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
PREVIOUS_VERSION = "0.12.0"
PREVIOUS = DEPLOY.parent / ".venv-deploy-images" / PREVIOUS_VERSION
"""The files of the previous release, from tools/test_image.sh."""


class Daemons:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.environment: dict[str, str] = {}
        """Points daemons and commands at their own configuration."""
        self.children: list[Child] = []

    def start(self, name: str, program: str, *args: str) -> None:
        command = [shutil.which(program) or program, *args]
        self.children.append(Child(name, command, self.directory / f"{name}.log", environment=self.environment))
        self.children[-1].start()

    def attempt(self, *command: str, stdin: str = "", **environment: str) -> subprocess.CompletedProcess[str]:
        for child in self.children:
            assert child.running, f"{child.name}: {child.last_words()}"
        environment = {**os.environ, **self.environment, **environment}
        return subprocess.run(command, input=stdin, env=environment, cwd=self.directory, capture_output=True, text=True)

    def run(self, *command: str, stdin: str = "", **environment: str) -> str:
        done = self.attempt(*command, stdin=stdin, **environment)
        assert done.returncode == 0, done.stderr
        return done.stdout


@contextmanager
def daemons() -> Iterator[Daemons]:
    if "PARAMSERVER_TEST_ISOLATED" not in os.environ:
        pytest.fail("run these tests with `make test-deploy`: the daemons must not listen on a real network")
    with tempfile.TemporaryDirectory() as directory:
        running = Daemons(Path(directory))
        try:
            yield running
        finally:
            for child in reversed(running.children):
                child.kill()
