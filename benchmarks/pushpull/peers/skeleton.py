"""The flow of a replicated step with nothing around it, as the bound of what this project could reach."""

from __future__ import annotations

from benchmarks.pushpull.case import Case
from benchmarks.pushpull.system import System
from paramserver.processes.ports import ReservedPorts

REPLICAS = 3


class Skeleton(System):
    name = "skeleton"
    durability = "fsync"
    note = "blocking sockets, threads and NumPy; three synced logs; no elections, recovery, bounds or retries: a bound"
    is_bound = True
    replicas = REPLICAS

    @staticmethod
    def versions() -> dict[str, str]:
        return {}

    def start(self) -> None:
        with ReservedPorts(REPLICAS) as reserved:
            ports = ",".join(map(str, reserved.numbers))
        case = self.case
        common: list[object] = ["--ports", ports, "--elements", case.elements, "--workers", case.workers]
        for follower in range(1, REPLICAS):
            self._node(f"follower {follower}", "follower", follower, common)
        self._node("leader", "leader", 0, common)
        for rank in range(case.workers):
            more: list[object] = ["--gate", self.gate_file, "--record", self.record_file(rank)]
            self._node(f"worker {rank}", "worker", rank, [*common, *more])

    def _node(self, name: str, role: str, number: int, flags: list[object]) -> None:
        log = self.folder / f"{role}-{number}.log-file"
        self.module(name, "benchmarks.pushpull.peers.skeleton_node", role, number, "--log", log, *flags)

    def server_pids(self) -> list[int]:
        return [child.pid for child in self.children[:REPLICAS]]

    @classmethod
    def resident_bytes(cls, case: Case) -> int:
        return (REPLICAS + 2 * case.workers) * (2 * case.model_bytes + (150 << 20))
