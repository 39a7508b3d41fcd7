"""Runs `paramserver launch` in a subprocess, and waits for the lines that it prints."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from paramserver.lab.cluster import wait_for

ROOT = Path(__file__).parents[3]
NO_SERVERS = ("--servers", "127.0.0.1:7001")
"""A placeholder address for workers that never connect."""


class Launcher:
    """A launcher process that runs in `directory` and logs to a file there. `patch` is Python code to run first."""

    def __init__(self, directory: Path, *args: object, patch: str = "", **environment: str):
        self.log = directory / f"launcher-{len(list(directory.glob('launcher-*.log')))}.log"
        environment = {**os.environ, "PYTHONPATH": str(ROOT), **environment}
        code = f"{patch}\nimport sys, paramserver.cli\nsys.exit(paramserver.cli.main(sys.argv[1:]))"
        command = [sys.executable, "-P", "-c", code, "launch", *map(str, args)]
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(command, cwd=directory, env=environment, stdout=log, stderr=log)

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        self.process.kill()
        self.process.wait()
        if failure:
            print(f"--- {self.log.name}\n{self.output}")

    @property
    def output(self) -> str:
        return self.log.read_text()

    def expect(self, pattern: str, count: int = 1):
        """Wait until the output has this many matches, and return the last of them as `re.findall` does."""

        def found():
            ended = self.process.poll() is not None
            matches = re.findall(pattern, self.output.rpartition("\n")[0], re.MULTILINE)
            assert len(matches) >= count or not ended, f"the launcher exited without printing {pattern!r}"
            return matches[count - 1 : count] or None

        return wait_for(found, repr(pattern), 100)[0]

    def wait(self) -> int:
        return self.process.wait()


def is_running(pid) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False
