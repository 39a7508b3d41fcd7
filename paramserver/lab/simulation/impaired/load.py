"""Runs a scenario's clients and script on complete simulated servers."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.cluster import Cluster
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.schedule import MS
from paramserver.lab.simulation.impaired.clients import Client, Creator, Locker, SteadyTraining, Trainer
from paramserver.lab.simulation.impaired.machines import Machines, disk_limits
from paramserver.lab.simulation.impaired.operator import Operator
from paramserver.lab.simulation.impaired.scenario import (
    BLOCK_MB,
    MB,
    SECOND_US,
    TIME_SCALE,
    Scenario,
    Space,
    draw_scenario,
)
from paramserver.lab.simulation.impaired.script import Script
from paramserver.lab.simulation.impaired.stranded import Stranded
from paramserver.lab.simulation.reference import Training
from paramserver.lab.simulation.system import SystemLoad, lay_out
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.numerics.optimizers import sgd
from paramserver.numerics.tables.spec import TableSpec
from paramserver.server import defaults
from paramserver.server.catalogue.state import ModelRecord
from paramserver.server.shard.options import LeaderOptions
from paramserver.worker.transport.retry import JITTER

SCRIPT_US = SECOND_US // 2
"""The interval at which the script continues."""
FLOAT_BYTES = 4
SMALL_BLOCK_BYTES = 4096


def _spec(name: str, size_bytes: int, ranks: int) -> ModelSpec:
    tensors = (TensorSpec("w", (size_bytes // FLOAT_BYTES,)),)
    return ModelSpec(name=name, tensors=tensors, optimizer=sgd(0.1), ranks=ranks, block_bytes=BLOCK_MB * MB)


class ImpairedLoad(SystemLoad):
    observe_ms = 1000 // TIME_SCALE

    def __init__(self, seed: int, scenario: Scenario, script: type[Script] = Script) -> None:
        super().__init__(seed=seed, load_ms=0)
        self._script = script
        self._scenario = scenario
        self.training = SteadyTraining(seed, _spec("job", scenario.model_mb * MB, scenario.ranks))
        self.lease_ms = defaults.LEASE_MS
        self.leader_options = LeaderOptions()
        self._clients: list[Client] = []
        self._jobs: list[list[Trainer]] = []
        self._alarms: Counter[NodeId] = Counter()
        self.script_ended = False

    def begin(self, cluster: Cluster) -> None:
        JITTER.seed(f"{self._seed}/jitter")
        self.cluster, scenario = cluster, self._scenario
        self._machines = Machines(cluster, scenario)
        compute_ms = round(scenario.compute_s * SECOND_US / MS)
        job = self._start_job(self.training, think_ms=(compute_ms, compute_ms + 2))
        if scenario.locks:
            self._start(Locker(self, "locker"))
        script = self._script(
            cluster,
            scenario,
            machines=self._machines,
            operator=Operator(cluster, self._servers),
            job=job[0],
            alarms=self._alarms,
            after_fault=self._start_later_clients,
            strand=self._strand,
        ).run()

        def resume() -> None:
            self.script_ended = next(script, True) is not None
            if not self.script_ended:
                cluster.scheduler.after(SCRIPT_US, resume)

        cluster.scheduler.after(100 * MS, resume)

    def _start(self, client: Client) -> None:
        self._clients.append(client)
        self.cluster.scheduler.after(100 * MS, client.start)

    def _start_job(self, training: Training, think_ms: tuple[int, int]) -> list[Trainer]:
        job = [Trainer(self, training, rank, think_ms) for rank in range(training.spec.ranks)]
        self._jobs.append(job)
        for trainer in job:
            self._start(trainer)
        return job

    def _start_later_clients(self) -> None:
        if self._scenario.second_job:
            self._start_job(SteadyTraining(self._seed, _spec("second", MB // 8, ranks=1)), think_ms=(100, 500))
        if self._scenario.space is Space.AMPLE:
            # Admission uses real sizes, which scaled-down volumes would fail. An empty table makes it check them.
            # With two ranks, the table gets a part on every server.
            table = TableSpec(name="rows", dim=16, optimizer=sgd(0.1), max_rows=400_000)
            self._start(Creator(self, replace(_spec("later", MB // 8, ranks=2), tables=(table,))))

    def _strand(self, unreachable: NodeId) -> None:
        spec = _spec("stranded", len(self.cluster.nodes) * SMALL_BLOCK_BYTES, ranks=1)
        training = SteadyTraining(self._seed, replace(spec, block_bytes=SMALL_BLOCK_BYTES))
        self._start(Stranded(self, training, unreachable))

    def fault_alarm(self, node: NodeId, line: str) -> None:
        super().fault_alarm(node, line)
        self._alarms[node] += 1

    def stopped(self, node: NodeId) -> None:
        """Close the node's connections at once, because the clients' keepalives are not scaled down."""
        self._lines.node_gone(node, told=True)

    def decided(self, model: ModelRecord) -> None:
        """Do nothing, because each trainer has its own reference run."""

    def heal(self) -> None:
        self._healed = True
        self._machines.repair()
        self.cluster.nodes[self._scenario.victim].start()  # Its fault may have prevented a restart.
        for client in self._clients:
            client.stopping = True
        for job in self._jobs:
            last_step = max(trainer.step for trainer in job) + 2
            for trainer in job:
                trainer.last_step = last_step

    def done(self) -> bool:
        return all(client.finished for client in self._clients)

    def waits_for(self) -> str:
        return ", ".join(client.name for client in self._clients if not client.finished)

    def acknowledged(self) -> int:
        return sum(job[0].step for job in self._jobs)

    def check(self) -> None:
        """The trainers have compared each version with the reference run, and the cluster compares the replicas."""
        if not self.script_ended:
            raise Violated("the script did not end")

    def close(self) -> None:
        super().close()
        for client in self._clients:
            client.close()


def run_impaired_case(case: Case) -> Report:
    """Run the seed's scenario. The same case always gives the same report and trace hash."""
    return run_scenario(case, draw_scenario(case))


def run_scenario(case: Case, scenario: Scenario, script: type[Script] = Script) -> Report:
    """Run any scenario on the case's cluster. A test writes one down, so that it does not shift with the draws."""
    load = ImpairedLoad(case.seed, scenario, script)
    cluster = Cluster(
        seed=case.seed,
        nodes=case.node_ids,
        groups=lay_out(case.node_ids),
        application=load,
        profile=case.profile,
        plan=(),
        options=replace(case.options, disks={node: disk_limits(scenario, node) for node in case.node_ids}),
    )
    report = cluster.run(load_ended=lambda: load.script_ended)
    load.close()
    return replace(report, plan=(scenario.describe(),))
