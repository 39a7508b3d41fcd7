"""Runs the drill on a Redis primary with two replicas and three Sentinels. Each rank uses HINCRBY and WAIT."""

from __future__ import annotations

from functools import partial

from benchmarks.faults.peers.system import Peer
from benchmarks.peers import redis
from benchmarks.peers.environment import interpreter
from benchmarks.peers.processes import SystemFailed
from benchmarks.peers.redis import ask, responds_with
from paramserver.processes.child import Child
from paramserver.processes.ports import ReservedPorts

NODE = "benchmarks.faults.peers.redis_node"
PRIMARY = "drill"
"""The primary's name in the Sentinel configuration."""
SENTINELS = 3
DOWN_AFTER_MS = 5000


class Redis(Peer):
    name = "redis"
    label = "a primary, two replicas, three Sentinels that wait 5 s; WAIT 1 per push; increments are retried on error"
    durability = "appendonly everysec; one replica's memory"

    def __init__(self) -> None:
        self.versions()
        self._python = interpreter("redis")
        super().__init__()
        self._servers: dict[int, Child] = {}

    @staticmethod
    def versions() -> dict[str, str]:
        return redis.versions()

    def start(self) -> None:
        with ReservedPorts(3 + SENTINELS) as ports:
            primary, *replicas = ports.numbers[:3]
            self._sentinels = ports.numbers[3:]
        flags = ("--appendonly", "yes", "--appendfsync", "everysec")
        self._servers = redis.start((primary, *replicas), flags, self.folder, self.child, self.wait)
        for port in self._sentinels:
            self._sentinel(port, primary)
        expected = (f"num-other-sentinels\r\n$1\r\n{SENTINELS - 1}\r\n", f"num-slaves\r\n$1\r\n{len(replicas)}\r\n")
        for port in self._sentinels:
            self.wait(partial(responds_with, port, f"SENTINEL MASTER {PRIMARY}", *expected), "Sentinel discovery")
        for rank in range(self.ranks):
            sentinels = ",".join(map(str, self._sentinels))
            self.worker(rank, NODE, "--sentinels", sentinels, "--primary", PRIMARY, python=self._python)

    def _sentinel(self, port: int, primary: int) -> None:
        path = self.folder / f"sentinel-{port}.conf"
        path.write_text(
            f"port {port}\nbind 127.0.0.1\ndir {self.folder}\n"
            f"sentinel monitor {PRIMARY} 127.0.0.1 {primary} {SENTINELS // 2 + 1}\n"
            f"sentinel down-after-milliseconds {PRIMARY} {DOWN_AFTER_MS}\n"
            f"sentinel failover-timeout {PRIMARY} 60000\nsentinel parallel-syncs {PRIMARY} 1\n"
        )
        self.child(f"sentinel {port}", [redis.program(), str(path), "--sentinel"])

    def server_pid(self) -> int:
        response = ask(self._sentinels[0], f"SENTINEL GET-MASTER-ADDR-BY-NAME {PRIMARY}").split("\r\n")
        for port, child in self._servers.items():
            if str(port) in response:
                return child.pid
        raise SystemFailed(f"Sentinel knows no primary: {response}")
