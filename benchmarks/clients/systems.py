"""Starts the servers and the client processes of each system, and measures one burst of operations."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.clients.workload import OF_PEERS, Point
from benchmarks.common import secured
from benchmarks.common.results import ROOT, rounded
from benchmarks.peers import ray, redis, torch_rpc
from benchmarks.peers.environment import Unavailable
from benchmarks.peers.launcher import Launcher
from benchmarks.peers.processes import Processes, SystemFailed
from paramserver.admin import status
from paramserver.lab.cluster import Cluster, ServerOptions

LEASE_MS = 600_000
"""A system is paused while the others run, and its workers must keep their ranks meanwhile."""


def cpu_ms(pids: Iterable[int]) -> np.ndarray:
    """Return the CPU time of each process. Its POSIX clock is more precise than the ticks in /proc."""
    return np.array([time.clock_gettime(~pid << 3 | 2) * 1e3 for pid in pids])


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
        self._drivers: list[subprocess.Popen[str]] = []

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
        for first in range(self.processes):
            command = [*self.python, "-m", "benchmarks.clients.driver", self.opener, address, first, self.processes]
            environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", **self.tree.environment, **self.environment}
            pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "cwd": self.folder}
            self._drivers.append(subprocess.Popen(list(map(str, command)), env=environment, text=True, **pipes))
        self.server_pids += self._responses()

    def close(self) -> None:
        super().close()
        for driver in self._drivers:
            driver.kill()
            driver.communicate()

    def run(self, point: Point, seconds: float) -> list[float]:
        """Run the clients for this long, and return the duration of each operation."""
        for driver in self._drivers:
            print(json.dumps({"point": point, "seconds": seconds}), file=driver.stdin, flush=True)
        return self._responses()

    def _responses(self) -> list[Any]:
        lines = [next((line for line in one.stdout or () if line.startswith("@")), None) for one in self._drivers]
        if None in lines:
            raise SystemFailed(f"a client process of {self.name} exited")
        return [item for line in lines if line for item in json.loads(line[1:])]

    def burst(self, point: Point, seconds: float) -> dict[str, float]:
        """Run the clients, and return the figures. CPU times are per operation, and include the servers' timers."""
        terms, drivers = self.terms(), [one.pid for one in self._drivers]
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


@dataclass(frozen=True)
class Settings:
    """The settings of paramserver. `servers_tree` and `clients_tree` are the source trees that they run."""

    servers: int
    tls: bool
    election_timeout_ms: int
    servers_tree: Path = ROOT
    clients_tree: Path = ROOT
    link_mbit: float = 0
    """The rate of each direction between two servers, or 0 for no limit."""
    with_torch: bool = False


def _python_with_torch() -> str:
    """The environment of the peers has PyTorch too, but need not have paramserver's dependencies."""
    if not (python := ROOT / ".venv-torch/bin/python").exists():
        raise Unavailable("the workloads with PyTorch need .venv-torch, which `make lint-torch` installs")
    return str(python)


class Ours(System):
    opener = "ours"
    _cluster: Cluster | None = None

    def __init__(self, name: str, settings: Settings) -> None:
        super().__init__(name)
        self._settings = settings

    def runs(self, point: Point) -> bool:
        return True

    def _using(self, tree: Path, certificate: str) -> dict[str, str]:
        """Return the environment of a process that imports `paramserver` from `tree`, and the benchmark from here."""
        (path := self.folder / f"path-{certificate}").mkdir()
        (path / "paramserver").symlink_to(tree / "paramserver")
        tls = secured.environment(self.folder / "certs", certificate) if self._settings.tls else {}
        return {**self.tree.environment, "PYTHONPATH": f"{path}:{ROOT}", "PYTHONSAFEPATH": "1", **tls}

    def start_servers(self) -> str:
        settings = self._settings
        if settings.with_torch:
            self.python = [_python_with_torch()]
        if settings.tls:
            secured.create(self.folder / "certs")
        self.environment = self._using(settings.clients_tree, secured.CLIENT)
        # All clients share one host, so the limit per identity must not apply.
        flags = f"--groups {settings.servers} --lease-ms {LEASE_MS} --identity-percent 100"
        flags += f" --election-timeout-ms {settings.election_timeout_ms}"
        options = ServerOptions(
            flags=tuple(flags.split()), environment=self._using(settings.servers_tree, secured.HOST)
        )
        limited = bool(settings.link_mbit)
        self._cluster = cluster = Cluster(
            settings.servers, folder=self.folder / "cluster", options=options, links=limited
        )
        cluster.start()
        for node in cluster.servers if limited else ():
            cluster.links.from_(node).rate_limit(settings.link_mbit * 1e6 / 8)
        self.server_pids = [server.pid for server in cluster.servers.values()]
        self.wait(lambda: len(self._leading_nodes()) == settings.servers, "data group's leader on every server")
        return cluster.endpoints

    def _statuses(self) -> Sequence[status.Answer]:
        assert self._cluster is not None
        tls = secured.environment(self.folder / "certs", secured.CLIENT) if self._settings.tls else {}
        with secured.using_certificate(tls):
            return self._cluster.statuses(timeout_s=30)

    def _leading_nodes(self) -> set[int]:
        return {node for group, node in status.leaders(self._statuses()).items() if group}

    def terms(self) -> int:
        terms = sorted((one.group, one.term) for node in status.reached(self._statuses()) for one in node.groups)
        return sum(dict(terms).values())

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
