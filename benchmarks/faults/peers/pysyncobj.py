"""Runs the drill on three PySyncObj nodes, each of which also runs a worker."""

from __future__ import annotations

from benchmarks.faults.peers import ledger
from benchmarks.faults.peers.system import Peer
from benchmarks.peers.environment import interpreter, version
from benchmarks.peers.processes import SystemFailed
from benchmarks.peers.pysyncobj import addresses

NODE = "benchmarks.faults.peers.pysyncobj_node"


class PySyncObj(Peer):
    name = "pysyncobj"
    label = "three nodes, a worker in each; defaults; an increment is retried after an error or a timeout of 5 s"
    durability = "memory of a majority"
    ranks = 3

    def __init__(self) -> None:
        self._python = interpreter("pysyncobj")
        super().__init__()

    @staticmethod
    def versions() -> dict[str, str]:
        return {"pysyncobj": version("pysyncobj", "pysyncobj")}

    def start(self) -> None:
        for rank, (address, others) in enumerate(addresses(self.ranks)):
            self.worker(rank, NODE, "--me", address, "--others", others, python=self._python)

    def _leader(self) -> int:
        for rank in self.workers:
            reports = [line for line in ledger.read(self.record_file(rank)) if line["event"] == "leader"]
            if reports and reports[-1]["leads"]:
                return rank
        raise SystemFailed("no node reports that it is the leader")

    def server_pid(self) -> int:
        return self.workers[self._leader()].pid

    def worker_pid(self) -> int:
        leader = self._leader()
        return next(child.pid for rank, child in self.workers.items() if rank != leader)
