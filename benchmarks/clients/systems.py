"""Starts the servers and the client processes of each system, and measures one burst of operations."""

from __future__ import annotations

import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from benchmarks.clients.workload import OF_PEERS, Point
from benchmarks.common.drivers import Drivers, cpu_ms
from benchmarks.common.our_cluster import OurCluster, Settings, python_with_torch
from benchmarks.common.results import rounded
from benchmarks.peers import ray, redis, torch_rpc
from benchmarks.peers.launcher import Launcher
from benchmarks.peers.processes import Processes


class System(Processes, ABC):
    """The servers of one system, and `processes` client processes that run with the command prefix `python`."""

    opener = ""
    processes = 2

    def __init__(self, name: str) -> None:
        super().__init__(malloc=False)
        self.name = name
        self.python: Sequence[str] = (sys.executable,)
        self.environment: dict[str, str] = {}
        self.versions: dict[str, str] = {}
        self.server_pids: list[int] = []
        self._drivers = Drivers(name)

    @abstractmethod
    def start_servers(self) -> str:
        """Start the servers, and return the address for the system's `Opener`."""

    def runs(self, point: Point) -> bool:
        return point.workload in OF_PEERS and point.models == 1

    def terms(self) -> int:
        """Return a number that grows with each election."""
        return 0

    def start(self) -> None:
        address = self.start_servers()
        program = [*self.python, "-m", "benchmarks.clients.driver", self.opener, address]
        commands = [[*program, first, self.processes] for first in range(self.processes)]
        self.server_pids += self._drivers.start(commands, self.tree.environment | self.environment, self.folder)

    def close(self) -> None:
        super().close()
        self._drivers.close()

    def run(self, point: Point, seconds: float) -> list[float]:
        """Run the clients for this long, and return the duration of each operation."""
        return self._drivers.ask({"point": point, "seconds": seconds})

    def burst(self, point: Point, seconds: float) -> dict[str, float]:
        """Run the clients, and return the figures. CPU times are per operation, and include the servers' timers."""
        terms, drivers = self.terms(), self._drivers.pids
        servers, clients, began_s = cpu_ms(self.server_pids), cpu_ms(drivers), time.perf_counter()
        times_ms = 1e3 * np.array(self.run(point, seconds))
        elapsed_s, count = time.perf_counter() - began_s, len(times_ms)
        servers, clients = cpu_ms(self.server_pids) - servers, cpu_ms(drivers) - clients
        figures = {
            "operations": count,
            "per_s": count / elapsed_s,
            "median_ms": np.median(times_ms),
            "p99_ms": np.percentile(times_ms, 99),
            "worst_ms": times_ms.max(),
            "clients_cpu_ms": clients.sum() / count,
            "servers_cpu_ms": servers.sum() / count,
            "busiest_cpu_ms": servers.max() / count,
            "elections": self.terms() - terms,
        }
        return {name: rounded(float(value)) for name, value in figures.items()}


class Ours(System):
    opener = "ours"
    _cluster: OurCluster | None = None

    def __init__(self, name: str, settings: Settings, *, with_torch: bool) -> None:
        super().__init__(name)
        self._settings, self._with_torch = settings, with_torch

    def runs(self, point: Point) -> bool:
        return True

    def start_servers(self) -> str:
        if self._with_torch:
            self.python = [python_with_torch()]
        self._cluster = cluster = OurCluster(self, self._settings)
        cluster.start()
        self.environment, self.server_pids = cluster.client_environment, cluster.pids
        return cluster.await_leaders()

    def terms(self) -> int:
        assert self._cluster is not None
        return self._cluster.terms()

    def close(self) -> None:
        if self._cluster is not None:
            self._cluster.close()
        super().close()


class Floor(System):
    opener = "floor"

    def start_servers(self) -> str:
        leader, *followers = self.ports(3)
        command = [sys.executable, "-m", "benchmarks.clients.floor", self.folder]
        for ports in ([leader, *followers], followers[:1], followers[1:]):
            self.server_pids.append(self.child(f"server {ports[0]}", [*command, *ports]).pid)
        return str(leader)


class Peer(System):
    """Another system, whose servers `launcher` starts with the keyword arguments `settings`."""

    launcher: type[Launcher]
    settings: Mapping[str, Any] = {}

    def start_servers(self) -> str:
        self.versions, self.python = self.launcher.versions(), self.launcher.python()
        launched = self.launcher(self, self.processes, **self.settings)
        self.server_pids = [server.pid for server in launched.servers]
        return launched.address


class Redis(Peer):
    opener, launcher = "redis", redis.Redis
    # The default timeout would disconnect the replicas while other systems have their turn.
    flags = "--appendonly yes --appendfsync always --auto-aof-rewrite-percentage 0 --repl-timeout 3600"
    settings: Mapping[str, Any] = {"flags": flags.split()}


class TorchRpc(Peer):
    opener, launcher, processes = "rpc", torch_rpc.TorchRpc, 1
    settings: Mapping[str, Any] = {"serves": "benchmarks.clients.workload:Store"}


class Ray(Peer):
    opener, launcher, processes = "ray", ray.Ray, 1


PEERS: dict[str, type[System]] = {"floor": Floor, "redis": Redis, "rpc": TorchRpc, "ray": Ray}
