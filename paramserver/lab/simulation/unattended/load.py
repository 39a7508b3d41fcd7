"""A simulated system whose clients are programs."""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.cluster import Cluster
from paramserver.consensus.simulation.report import Report
from paramserver.lab.simulation.unattended.clients import SimulatedClient, on_virtual_time
from paramserver.lab.simulation.unattended.programs import Program
from paramserver.lab.simulation.unattended.scenario import LEASE_MS
from paramserver.lab.simulation.unattended.servers import WipeableLoad
from paramserver.server.catalogue.state import ModelRecord
from paramserver.server.shard.options import LeaderOptions
from paramserver.worker.transport.retry import JITTER


class ProgramLoad(WipeableLoad):
    """Runs `main` as a program. The run ends when all programs have ended and all replicas are equal."""

    def __init__(self, case: Case, *, founders: int) -> None:
        super().__init__(case.seed, nodes=case.nodes, founders=founders, groups=case.groups)
        self.lease_ms, self.leader_options = LEASE_MS, LeaderOptions()
        self._case = case
        self._programs: list[Program] = []
        self._clients: list[SimulatedClient] = []

    def main(self) -> None:
        raise NotImplementedError

    def run(self) -> Report:
        case = self._case
        cluster = Cluster(
            seed=case.seed,
            nodes=self.nodes,
            groups=self.groups,
            application=self,
            profile=case.profile,
            plan=(),
            options=case.options,
        )
        with on_virtual_time(cluster.scheduler):
            try:
                return cluster.run(self._load_ended)
            finally:
                self.close()

    def start(self, name: str, work: Callable[[], None]) -> Program:
        self._programs.append(program := Program(self.cluster.scheduler, name, work))
        return program

    def connect(self, name: str, starts: int = 1) -> SimulatedClient:
        self._clients.append(client := SimulatedClient(self, name, starts))
        client.connect()
        return client

    def _load_ended(self) -> bool:
        return self.done()

    # --- Application

    def begin(self, cluster: Cluster) -> None:
        JITTER.seed(f"{self._seed}/jitter")
        self.cluster = cluster
        self.start("main", self.main)

    def stopped(self, node: NodeId) -> None:
        """Close the node's connections at once, because the clients' keepalives are not scaled down."""
        self._lines.node_gone(node, told=True)

    def decided(self, model: ModelRecord) -> None:
        """Do nothing, because the programs compare their results with the history."""

    def done(self) -> bool:
        return all(program.finished for program in self._programs)

    def waits_for(self) -> str:
        return ", ".join(program.name for program in self._programs if not program.finished)

    def check(self) -> None:
        """The programs have made their checks, and the cluster compares the replicas."""

    def close(self) -> None:
        for program in self._programs:
            program.stop()
        for client in self._clients:
            client.kill()
        super().close()
