"""Runs gloo's all-reduce through torch.distributed, with one process per rank and no server."""

from __future__ import annotations

from benchmarks.peers.environment import Unavailable, interpreter, version
from benchmarks.push_pull.case import Case
from benchmarks.push_pull.system import System
from paramserver.processes.ports import ReservedPorts


class Gloo(System):
    name = "gloo"
    note = "no server; all-reduce over TCP, then each rank updates its own copy of the weights"

    def __init__(self, case: Case, *, malloc: bool = True) -> None:
        if case.workers == 1:
            raise Unavailable("with one rank an all-reduce moves nothing")
        self._python = interpreter("torch")
        super().__init__(case, malloc=malloc)

    @staticmethod
    def versions() -> dict[str, str]:
        return {"torch": version("torch", "torch")}

    def start(self) -> None:
        with ReservedPorts(1) as ports:
            port = ports.numbers[0]
        for rank in range(self.case.workers):
            flags: list[object] = ["--rank", rank, "--ranks", self.case.workers, "--port", port]
            flags += ["--elements", self.case.elements, "--gate", self.gate_file, "--record", self.record_file(rank)]
            self.module(f"rank {rank}", "benchmarks.push_pull.peers.gloo_node", *flags, python=self._python)
