"""Trainer and readers of each system, and what they tell. Must not know: figures."""

from __future__ import annotations

import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.peers import redis as peer_redis
from benchmarks.peers.environment import interpreter
from benchmarks.publish.orders import give, told
from paramserver.lab.cluster import Cluster
from paramserver.lab.usage import cpu_s
from paramserver.processes.child import Child
from paramserver.processes.ports import ReservedPorts

NODE = "benchmarks.publish.node"
TIMEOUT_S = 300.0
START_S = 120.0
LOOK_S = 0.05
"""While a version travels. Processes note their times themselves, and each look takes CPU time from them."""


@dataclass
class System:
    """`where`: as its nodes are told."""

    cluster: Cluster
    name: str
    where: str
    elements: int
    readers: int
    servers: list[int] = field(default_factory=list)
    python: str = sys.executable
    versions: int = 0
    nodes: list[Child] = field(default_factory=list)

    @property
    def orders(self) -> Path:
        return self.cluster.folder / f"{self.name}.orders"

    def start(self) -> None:
        line = [self.python, "-m", NODE, self.name, self.where]
        train = ["--orders", str(self.orders), "--elements", str(self.elements)]
        self.nodes = [self.cluster.start_child(f"{self.name} trainer", [*line, *train])]
        self.nodes += [self.cluster.start_child(f"{self.name} reader {at}", line) for at in range(self.readers)]
        self.cluster.wait_for(lambda: all(self.find(one, "ready") for one in self.nodes), f"{self.name}", START_S)

    def find(self, node: Child, key: str, value: int | None = None) -> dict[str, Any] | None:
        if not node.running:
            raise RuntimeError(f"{node.name} ended: {node.last_words()}")
        facts = (one for one in told(node.output()) if key in one)
        return next((one for one in facts if value is None or one[key] == value), None)

    def publish(self, order: str) -> dict[str, float]:
        """Have the next version published and read by all. Returns in ms how long that took, how long `publish` did,
        and in s the CPU time of servers, trainer and readers."""
        self.versions += 1
        pids = [*self.servers, *(one.pid for one in self.nodes)]
        give(self.orders, order)
        began = self._when("begins", self.nodes[0])
        before_s = sum(map(cpu_s, ([one] for one in pids)))
        published = self._when("published", self.nodes[0])
        last = max(self._when("version", one) for one in self.nodes[1:])
        return {
            "read_ms": round((last - began) * 1000, 1),
            "published_ms": round((published - began) * 1000, 1),
            "cpu_s": round(sum(map(cpu_s, ([one] for one in pids))) - before_s, 2),
        }

    def _when(self, key: str, node: Child) -> float:
        found = self.cluster.wait_for(
            lambda: self.find(node, key, self.versions),
            f"{key} {self.versions} of {node.name}",
            TIMEOUT_S,
            poll_s=0.003 if key == "begins" else LOOK_S,
        )
        return float(found["at"])


def ours(cluster: Cluster, elements: int, readers: int) -> System:
    pids = [child.pid for child in cluster.servers.values()]
    return System(cluster, "ours", cluster.endpoints, elements, readers, pids)


def redis(cluster: Cluster, elements: int, readers: int) -> System:
    """A primary and a replica. Raises Unavailable."""
    peer_redis.program()
    python = interpreter("redis")
    with ReservedPorts(2) as ports:
        primary, replica = ports.numbers
    flags = peer_redis.IN_MEMORY
    servers = peer_redis.start((primary, replica), flags, cluster.folder, cluster.start_child, cluster.wait_for)
    return System(cluster, "redis", str(primary), elements, readers, [one.pid for one in servers.values()], python)


def folder(cluster: Cluster, elements: int, readers: int) -> System:
    place = cluster.folder / "weights"
    place.mkdir()
    return System(cluster, "folder", str(place), elements, readers)
