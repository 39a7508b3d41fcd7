"""Runs Ray as a parameter server, with one actor for the weights and one per rank. Arrays use shared memory."""

from __future__ import annotations

from benchmarks.peers.environment import version
from benchmarks.peers.ray import ENVIRONMENT, python
from benchmarks.push_pull.case import Case
from benchmarks.push_pull.system import System


class Ray(System):
    name = "ray"
    transport = "grpc"
    durability = "none; shared memory"
    note = "not replicated; arrays move through shared memory on one machine, not over TCP"

    def __init__(self, case: Case, *, malloc: bool = True) -> None:
        self._python = python()
        super().__init__(case, malloc=malloc)
        self.tree.environment |= ENVIRONMENT
        self._sockets = self.socket_folder()

    @staticmethod
    def versions() -> dict[str, str]:
        return {"ray": version("ray", "ray")}

    @property
    def recorders(self) -> int:
        """Only the driver records steps, because it runs them for all workers."""
        return 1

    def start(self) -> None:
        flags: list[object] = ["--workers", self.case.workers, "--elements", self.case.elements]
        flags += ["--store-mb", 256 + (self.case.workers + 3) * 2 * self.case.model_mb, "--folder", self._sockets]
        flags += ["--gate", self.gate_file, "--record", self.record_file(0)]
        self.child("driver", [*self._python, "-m", "benchmarks.push_pull.peers.ray_node", *flags])
