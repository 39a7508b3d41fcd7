"""Controls `run_job.py` on three ranks, and reads its output."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from pathlib import Path

from paramserver.lab.cluster import wait_for
from tests.adapters.deploy.daemons import DEPLOY

RANKS = 3


class HeldRun:
    def __init__(self, directory: Path, holds: Sequence[int]) -> None:
        self._directory = directory
        python = DEPLOY.parent / ".venv-torch" / "bin" / "python"
        self.command = str(python), str(Path(__file__).with_name("run_job.py")), str(directory)
        for step in holds:
            (directory / f"hold-{step}").touch()

    def await_hold(self, step: int, output: Callable[[], str]) -> int:
        """Wait until all ranks are held at this step, and return the step of the newest version."""

        def stored() -> list[str]:
            return re.findall(rf"hold-{step} with step (\d+) stored", output())

        try:
            wait_for(lambda: len(stored()) >= RANKS, f"step {step}", 150, 0.2)
        finally:
            print(output())
        return int(stored()[0])

    def release(self, step: int) -> None:
        (self._directory / f"hold-{step}").unlink()

    def starts(self, output: str) -> list[int]:
        """Return the step at which rank 0 began each time."""
        return [int(step) for step in re.findall(r"^\[0\] started at step (\d+)", output, re.MULTILINE)]

    def assert_bit_identical(self, output: str) -> None:
        results = re.findall(r"result (\w+), without faults (\w+)", output)
        assert len(results) == RANKS, output
        assert len({digest for pair in results for digest in pair}) == 1, results
