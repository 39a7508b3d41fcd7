"""Runs the floor: the bytes and arithmetic of a replicated, durable step, without a protocol (`floor_node.py`)."""

from __future__ import annotations

from benchmarks.push_pull.case import Case
from benchmarks.push_pull.peers import floor_node
from benchmarks.push_pull.system import System


class Floor(System):
    name = "floor"
    durability = "fsync"
    replicas = floor_node.SERVERS
    optimizers = ("sgd", "adamw")

    @staticmethod
    def versions() -> dict[str, str]:
        return {}

    def start(self) -> None:
        case = self.case
        flags: list[object] = ["--model-mb", case.model_mb, "--workers", case.workers, "--optimizer", case.optimizer]
        flags += ["--directory", self.folder]
        for server in range(self.replicas):
            self.module(f"server {server}", floor_node.__name__, *flags, "--server", server)
        for rank in range(case.workers):
            paced = ["--gate", self.gate_file, "--record", self.record_file(rank)]
            self.module(f"rank {rank}", floor_node.__name__, *flags, "--rank", rank, *paced)

    def server_pids(self) -> list[int]:
        return [child.pid for child in self.children[: self.replicas]]

    @classmethod
    def resident_bytes(cls, case: Case) -> int:
        return (cls.replicas + case.workers) * (5 * case.model_bytes + (50 << 20))
