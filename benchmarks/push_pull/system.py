"""What a system under measurement is: processes that push and pull a `Case` when their gate lets them.

Owns the gate and the records. Must not know: turns, rows.
"""

from __future__ import annotations

import sys
from pathlib import Path

from benchmarks.peers.processes import Processes, SystemFailed
from benchmarks.push_pull import pacing
from benchmarks.push_pull.case import Case
from paramserver.processes.child import Child

FIRST_STEP_TIMEOUT_S = 120.0


class System(Processes):
    """Subclasses start processes in `start`."""

    poll_s = 0.002
    durability = "none"
    transport = "tcp"
    variant = ""
    """What sets it apart from another of the same name and case, as names of ratios have it."""
    replicas = 1
    codecs: tuple[str, ...] = ("fp32",)
    optimizers: tuple[str, ...] = ("sgd",)

    def __init__(self, case: Case, *, malloc: bool = True) -> None:
        super().__init__(malloc=malloc)
        self.case = case
        self.gate = pacing.Gate(self.gate_file)

    # --- what subclasses say

    @property
    def recorders(self) -> int:
        """Processes that record steps; together they stand for all workers."""
        return self.case.workers

    def server_pids(self) -> list[int]:
        return []

    @classmethod
    def resident_bytes(cls, case: Case) -> int:
        """About how much it will take, so that not too much runs side by side."""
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
        """Raises `SystemFailed` when a process is gone."""
        for child in self.children:
            if not child.running:
                raise SystemFailed(f"{self.name}: {child.name} ended with {child.code}:\n{child.last_words()}")

    def taken(self) -> int:
        """Steps that every rank has recorded."""
        return min(pacing.taken(record) for record in self.records)

    def step(self, steps: int, timeout_s: float) -> tuple[int, int]:
        """Let all ranks take so many steps; returns (first, count). Raises `SystemFailed`."""
        first = self.gate.granted
        wanted = self.gate.grant(steps)
        self.wait(lambda: self.taken() >= wanted, f"step {wanted}", timeout_s)
        return first, steps
