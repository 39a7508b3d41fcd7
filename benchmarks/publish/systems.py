"""Starts the trainer and the readers of each system, and times each version that they exchange."""

from __future__ import annotations

import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.peers import redis as peer_redis
from benchmarks.peers.environment import interpreter
from benchmarks.publish.orders import parse_events, send_order
from paramserver.lab.cluster import Cluster
from paramserver.lab.usage import cpu_s
from paramserver.processes.child import Child
from paramserver.processes.ports import ReservedPorts

NODE = "benchmarks.publish.node"
TIMEOUT_S = 300.0
START_S = 120.0
POLL_INTERVAL_S = 0.05
"""Polling is slow to leave the CPU to the measured processes, which record their own timestamps."""


@dataclass
class System:
    """One system's trainer and readers. `where` is the server addresses, the Redis port, or the directory."""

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
        command = [self.python, "-m", NODE, self.name, self.where]
        train = ["--orders", str(self.orders), "--elements", str(self.elements)]
        self.nodes = [self.cluster.start_child(f"{self.name} trainer", [*command, *train])]
        self.nodes += [self.cluster.start_child(f"{self.name} reader {at}", command) for at in range(self.readers)]
        self.cluster.wait_for(lambda: all(self.find(one, "ready") for one in self.nodes), f"{self.name}", START_S)

    def find(self, node: Child, key: str, value: int | None = None) -> dict[str, Any] | None:
        """Return the process's first event that has `key`, with this `value` if one is given."""
        if not node.running:
            raise RuntimeError(f"{node.name} exited: {node.last_words()}")
        events = (one for one in parse_events(node.output()) if key in one)
        return next((event for event in events if value is None or event[key] == value), None)

    def publish(self, order: str) -> dict[str, float]:
        """Publish the next version, and wait until every reader has it.

        Return the time until the last read, the duration of the publish call, and the CPU time of all processes.
        """
        self.versions += 1
        pids = [*self.servers, *(node.pid for node in self.nodes)]
        send_order(self.orders, order)
        began = self._await_event("begins", self.nodes[0])
        before_s = sum(map(cpu_s, ([pid] for pid in pids)))
        published = self._await_event("published", self.nodes[0])
        last = max(self._await_event("version", node) for node in self.nodes[1:])
        return {
            "read_ms": round((last - began) * 1000, 1),
            "published_ms": round((published - began) * 1000, 1),
            "cpu_s": round(sum(map(cpu_s, ([pid] for pid in pids))) - before_s, 2),
        }

    def _await_event(self, key: str, node: Child) -> float:
        """Wait for the process to report `key` for the current version, and return the event's time."""
        result = self.cluster.wait_for(
            lambda: self.find(node, key, self.versions),
            f"{key} {self.versions} of {node.name}",
            TIMEOUT_S,
            poll_s=0.003 if key == "begins" else POLL_INTERVAL_S,
        )
        return float(result["at"])


def ours(cluster: Cluster, elements: int, readers: int) -> System:
    pids = [child.pid for child in cluster.servers.values()]
    return System(cluster, "ours", cluster.endpoints, elements, readers, pids)


def redis(cluster: Cluster, elements: int, readers: int) -> System:
    """Start a Redis primary and a replica. Raises `Unavailable` if Redis is not installed."""
    peer_redis.program()
    python = interpreter("redis")
    with ReservedPorts(2) as ports:
        primary, replica = ports.numbers
    flags = peer_redis.IN_MEMORY
    servers = peer_redis.start((primary, replica), flags, cluster.folder, cluster.start_child, cluster.wait_for)
    return System(cluster, "redis", str(primary), elements, readers, [one.pid for one in servers.values()], python)


def folder(cluster: Cluster, elements: int, readers: int) -> System:
    directory = cluster.folder / "weights"
    directory.mkdir()
    return System(cluster, "folder", str(directory), elements, readers)
