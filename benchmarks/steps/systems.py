"""Starts the servers and the workers of each system for one point, and measures a turn."""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path

from benchmarks.common.drivers import Drivers, cpu_ms
from benchmarks.common.our_cluster import OurCluster, Settings, python_with_torch
from benchmarks.common.results import rounded
from benchmarks.peers import gloo, torch_rpc
from benchmarks.peers.launcher import Launcher
from benchmarks.peers.processes import Processes
from benchmarks.steps.points import QUICKSTART_STEPS, Point

STEPS_MIN = 3
WAKING_SHARE = 0.2
"""A system was paused before its turn, so untimed steps come first, for this share of the turn."""


class System(Processes, ABC):
    """The servers of one system, and one process per worker."""

    kind = ""
    needs_malloc_settings = False

    def __init__(self, name: str, point: Point) -> None:
        super().__init__(malloc=self.needs_malloc_settings)
        self.name, self.point = name, point
        self.python: Sequence[str] = (sys.executable,)
        self.environment: dict[str, str] = {}
        self.server_pids: list[int] = []
        self.drivers = point.workers
        """The number of processes that take the steps."""
        self.tree.environment |= {"OMP_NUM_THREADS": "1"}
        self._workers = Drivers(name)
        self._step_s = 1.0

    @abstractmethod
    def servers(self) -> str:
        """Start the servers unless `start` did, and return the address for the workers when they can connect."""

    def start_workers(self) -> None:
        address = self.servers()
        program = [*self.python, "-m", "benchmarks.steps.worker", self.kind, address, self.point.name]
        commands = [[*program, rank] for rank in range(self.drivers)]
        self._workers.start(commands, self.tree.environment | self.environment, self.folder)

    def close(self) -> None:
        super().close()
        self._workers.close()

    def warm_up(self, seconds: float) -> None:
        """Run untimed steps, which also tell how many steps a turn needs."""
        if self.point.workload != "quickstart":
            self._workers.ask(1)
            self._timed(STEPS_MIN - 1)
            self._timed(max(1, round(seconds / self._step_s)))

    def turn(self, seconds: float) -> dict[str, float]:
        """Take steps for about this long, and return the means per step. CPU times are sums over the processes."""
        if self.point.workload == "quickstart":
            figures = self._timed(QUICKSTART_STEPS)
            del figures["workers_cpu_ms"]  # The workers are child processes, which have exited.
            return figures
        steps = max(STEPS_MIN, round(seconds / self._step_s))
        if waking := round(WAKING_SHARE * seconds / self._step_s):
            self._workers.ask(waking)
        return self._timed(steps)

    def _timed(self, steps: int) -> dict[str, float]:
        servers, workers = cpu_ms(self.server_pids), cpu_ms(self._workers.pids)
        self._step_s = max(self._workers.ask(steps)) / steps
        servers, workers = cpu_ms(self.server_pids) - servers, cpu_ms(self._workers.pids) - workers
        return {
            "steps": steps,
            "step_ms": rounded(1e3 * self._step_s),
            "servers_cpu_ms": rounded(servers.sum() / steps),
            "workers_cpu_ms": rounded(workers.sum() / steps),
        }


class Ours(System):
    """Three servers and their workers, which all run the source in `source`."""

    kind = "ours"
    _cluster: OurCluster | None = None

    def __init__(self, name: str, point: Point, source: Path) -> None:
        super().__init__(name, point)
        self._settings = Settings(tls=point.workload == "tls", servers_tree=source, clients_tree=source)

    def start(self) -> None:
        """The first elections take seconds, during which the other systems can start."""
        if self.point.workload == "clipped":
            self.python = [python_with_torch()]
        self._cluster = cluster = OurCluster(self, self._settings)
        cluster.start()
        self.environment, self.server_pids = cluster.client_environment, cluster.pids

    def servers(self) -> str:
        assert self._cluster is not None
        return self._cluster.await_leaders()

    def close(self) -> None:
        if self._cluster is not None:
            self._cluster.close()
        super().close()


class Peer(System):
    """Another system. It gets the malloc settings that paramserver applies to itself (F3 equal-terms)."""

    launcher: type[Launcher]
    needs_malloc_settings = True
    workers_min = 1

    @classmethod
    def runs(cls, point: Point) -> bool:
        return point.workload == "dense" and point.workers >= cls.workers_min

    @classmethod
    def versions(cls) -> dict[str, str]:
        return cls.launcher.versions()


class TorchRpc(Peer):
    kind, launcher = "rpc", torch_rpc.TorchRpc

    def servers(self) -> str:
        point, self.python = self.point, self.launcher.python()
        serves = "benchmarks.steps.torch_rpc_server:Server"
        launched = torch_rpc.TorchRpc(self, point.workers, serves=serves, arguments=(point.values, point.workers))
        self.server_pids = [server.pid for server in launched.servers]
        return launched.address


class Gloo(Peer):
    kind, launcher = "gloo", gloo.Gloo
    workers_min = 2

    def servers(self) -> str:
        self.python, self.environment = self.launcher.python(), {"GLOO_SOCKET_IFNAME": "lo"}
        return self.launcher(self, self.point.workers).address


class Disk(Peer):
    """The limit for any system with three logs on this disk: three processes only write and sync a step's bytes."""

    kind = "disk"

    @classmethod
    def versions(cls) -> dict[str, str]:
        return {}

    def servers(self) -> str:
        self.drivers = Settings().servers
        return str(self.folder)


PEERS: dict[str, type[Peer]] = {peer.kind: peer for peer in (TorchRpc, Gloo, Disk)}
