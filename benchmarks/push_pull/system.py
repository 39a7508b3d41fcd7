"""The base class for a measured system, whose processes push and pull whenever its gate grants steps (`pacing.py`)."""

from __future__ import annotations

import sys
from pathlib import Path

from benchmarks.peers.processes import Processes, SystemFailed
from benchmarks.push_pull import pacing
from benchmarks.push_pull.case import Case
from paramserver.processes.child import Child

FIRST_STEP_TIMEOUT_S = 120.0


class System(Processes):
    """One system that runs one `Case`. Subclasses launch its processes in `start`."""

    poll_s = 0.002
    durability = "none"
    transport = "tcp"
    variant = ""
    """A suffix for ratio names, which distinguishes configurations of the same system and case."""
    replicas = 1
    codecs: tuple[str, ...] = ("fp32",)
    optimizers: tuple[str, ...] = ("sgd",)

    def __init__(self, case: Case, *, malloc: bool = True) -> None:
        super().__init__(malloc=malloc)
        self.case = case
        self.gate = pacing.Gate(self.gate_file)

    # --- Methods for subclasses to override

    @property
    def recorders(self) -> int:
        """The number of processes that record steps. Together, their records cover all workers."""
        return self.case.workers

    def server_pids(self) -> list[int]:
        return []

    @classmethod
    def resident_bytes(cls, case: Case) -> int:
        """Estimate the system's memory, which determines how many systems can run at once."""
        return (1 + case.workers) * (4 * case.model_bytes + (150 << 20))

    # --- files

    @property
    def gate_file(self) -> Path:
        return self.folder / "gate"

    @property
    def records(self) -> list[Path]:
        return [self.record_file(rank) for rank in range(self.recorders)]

    def record_file(self, rank: int) -> Path:
        return self.folder / f"rank-{rank}.steps"

    # --- processes

    def module(self, name: str, module: str, *flags: object, python: str = sys.executable) -> Child:
        return self.child(name, [python, "-m", module, *map(str, flags)])

    def check(self) -> None:
        """Raise `SystemFailed` if a process has exited."""
        for child in self.children:
            if not child.running:
                raise SystemFailed(f"{self.name}: {child.name} exited with {child.code}:\n{child.last_words()}")

    def taken(self) -> int:
        """Return the number of steps that every rank has recorded."""
        return min(pacing.taken(record) for record in self.records)

    def step(self, steps: int, timeout_s: float) -> tuple[int, int]:
        """Run `steps` steps on all ranks, and return the first step's number and the count. May raise
        `SystemFailed`.
        """
        first = self.gate.granted
        target = self.gate.grant(steps)
        self.wait(lambda: self.taken() >= target, f"step {target}", timeout_s)
        return first, steps
