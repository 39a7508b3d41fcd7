"""Runs a Redis primary and a replica. Each rank writes its blocks, waits for the replica, and reads them back."""

from __future__ import annotations

from benchmarks.peers import redis
from benchmarks.peers.environment import interpreter
from benchmarks.push_pull.case import Case
from benchmarks.push_pull.system import System
from paramserver.processes.ports import ReservedPorts

FLAGS = (*redis.IN_MEMORY, "--repl-backlog-size", "64mb", "--repl-timeout", "3600")
"""The timeout is long because both servers are paused while other systems have their turn."""


class Redis(System):
    name = "redis"
    durability = "none; WAIT 1 replica"
    note = "bytes only: no sum, no optimizer; values set, acknowledged by a replica in memory, and read back"
    replicas = 2

    def __init__(self, case: Case, *, malloc: bool = True) -> None:
        redis.program()
        self._python = interpreter("redis")
        super().__init__(case, malloc=malloc)

    @staticmethod
    def versions() -> dict[str, str]:
        return redis.versions()

    def start(self) -> None:
        with ReservedPorts(2) as ports:
            primary, replica = ports.numbers
        redis.start((primary, replica), FLAGS, self.folder, self.child, self.wait)
        for rank in range(self.case.workers):
            flags: list[object] = ["--port", primary, "--rank", rank, "--elements", self.case.elements]
            flags += ["--gate", self.gate_file, "--record", self.record_file(rank)]
            self.module(f"client {rank}", "benchmarks.push_pull.peers.redis_node", *flags, python=self._python)

    def server_pids(self) -> list[int]:
        return [child.pid for child in self.children[:2]]
