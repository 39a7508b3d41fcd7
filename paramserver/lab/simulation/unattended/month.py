"""Trains a job while servers fail, and meanwhile takes backups and copies data directories at random moments."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

from paramserver.admin import backup, backup_folder
from paramserver.consensus.core.interface import GroupId, NodeId, ReplicaId
from paramserver.consensus.runtime.interface import DeleteOutcome
from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.cluster import Cluster
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.lab.simulation.unattended.backups import Backup
from paramserver.lab.simulation.unattended.clients import SimulatedAdmin, SimulatedClient, TracedProgress
from paramserver.lab.simulation.unattended.directories import DirectoryCopy, copy_directory
from paramserver.lab.simulation.unattended.faults import HEALING_S, Faults
from paramserver.lab.simulation.unattended.history import STEP, WITH_TABLES, History, Job, State
from paramserver.lab.simulation.unattended.load import ProgramLoad
from paramserver.lab.simulation.unattended.programs import sleep, wait_until
from paramserver.lab.simulation.unattended.redundancy import Redundancy
from paramserver.lab.simulation.unattended.rescues import Rescues
from paramserver.lab.simulation.unattended.scenario import HEAL_AFTER_S, Scenario

THINK_S = (0.0, 0.1, 0.6, 1.2, 1.8)
TICKS_MIN = 5
TICK_MS = 80
"""About the duration of a tick. Directories are copied within it, so that many copies have half a tick."""
COPIED_SHARE = 0.7
SNAPSHOT_SHARE = 0.2
HALF_STEP_SHARE = 0.06
BACKUP_GAP_S = 15.0
BACKUP_TIMEOUT_S = 30.0


class Month(ProgramLoad):
    heal_after_s = HEAL_AFTER_S

    def __init__(self, case: Case, scenario: Scenario, history: History, root: Path) -> None:
        super().__init__(case, founders=scenario.founders)
        self._scenario, self._history, self._root = scenario, history, root
        self._random = stream(case.seed, "unattended job")
        self._faults_ended = False
        self._backups_begun = 0
        self.tick = 0
        """The number of acknowledged ticks."""
        self.backups: list[Backup] = []
        self._copies: list[DirectoryCopy] = []
        self._last_copies: list[DirectoryCopy] = []
        """The directories of all running servers after the last tick."""
        self.last_state: State | None = None

    def begin(self, cluster: Cluster) -> None:
        super().begin(cluster)
        self._redundancy = Redundancy(self)
        for node in cluster.nodes:
            self._watch_deletions(node)

    def _watch_deletions(self, node: NodeId) -> None:
        host = self.cluster.nodes[node]
        delete = host.delete_replica

        def checked(group: GroupId, replica: ReplicaId, done: Callable[[DeleteOutcome], None]) -> None:
            self._redundancy.check_deletion(node, group, replica)
            delete(group, replica, done)

        vars(host).update(delete_replica=checked)

    def _load_ended(self) -> bool:
        self._redundancy.check()
        return self.done()

    def check(self) -> None:
        rescues = Rescues(self.cluster, self._root)
        self.backups += [rescues.of_stopped_cluster(self._last_copies), *rescues.at_random(self._copies)]

    def acknowledged(self) -> int:
        return self.tick

    # --- the job

    def main(self) -> None:
        starts, faults = 1, Faults(self, self._redundancy, before_loss=self._copy)
        client = self.connect("job", starts)
        job = Job(client, self._scenario.mode, self._seed)
        self.start("faults", partial(self._inject, faults))
        backups = self.start("backups", self._back_up_at_random)
        while not self._faults_ended or self.tick < TICKS_MIN:
            kind = self._history.kinds[self.tick]
            if kind == STEP and job.name in WITH_TABLES and self._random.random() < HALF_STEP_SHARE:
                self._die_in_step(client, job)
                starts += 1
                client = self.connect("job", starts)
                job = Job(client, job.name, self._seed)
            self._run_tick(job, kind)
            if not self._faults_ended and STEP in self._history.kinds[self.tick - 1 : self.tick + 1]:
                sleep(self._random.choice(THINK_S))
        wait_until(lambda: backups.finished, BACKUP_TIMEOUT_S)
        self.last_state = self._history.current(job)
        self._last_copies = [copy_directory(self, node, self.tick) for node in self._redundancy.running]
        client.close()
        faults.return_all()

    def _run_tick(self, job: Job, kind: str) -> None:
        cluster = self.cluster
        for node in self.nodes:
            if self._random.random() < COPIED_SHARE:
                cluster.scheduler.after(self._random.randrange(TICK_MS * MS), partial(self._copy, node))
            if self._random.random() < SNAPSHOT_SHARE:
                host = cluster.nodes[node]
                host.later(self._random.randrange(TICK_MS * MS), "", host.want_snapshots)
        cluster.trace.add("job", f"begins tick {self.tick}, a {kind}, at step {self._history.step_at(self.tick)}")
        job.run(self.tick, kind)
        self.tick += 1
        cluster.counts["ticks during a repair"] += not self._redundancy.is_full()

    def _die_in_step(self, client: SimulatedClient, job: Job) -> None:
        """Send a step to all groups but one, and kill the workers. A backup must succeed before they restart."""
        self.cluster.trace.add("job", f"dies in tick {self.tick}")
        client.mute(self._random.choice(job.ranks[0].groups))
        job.start_step(self.tick)
        sleep(self._random.uniform(0.1, 0.3))
        client.kill()
        for node in self._redundancy.running:
            self._copy(node)
            self.cluster.nodes[node].later(0, "", self.cluster.nodes[node].want_snapshots)
        sleep(self._random.uniform(0, 2 * HEAL_AFTER_S))
        self._back_up()
        self.cluster.counts["backups of a job that died in a step"] += 1

    def _inject(self, faults: Faults) -> None:
        faults.run(self._scenario.faults)
        self._faults_ended = True

    # --- backups and copies

    def _copy(self, node: NodeId) -> None:
        if self.cluster.nodes[node].handles:
            self._copies.append(copy_directory(self, node, self.tick))

    def _back_up_at_random(self) -> None:
        """Start most backups together with a tick. The first one comes early, so that every seed has one."""
        source, gap_s = stream(self._seed, "unattended backups"), BACKUP_GAP_S / 3
        while not (wait_until(lambda: self._faults_ended, source.uniform(0, gap_s), 0.2) and self.backups):
            wait_until(partial(self._has_passed, self.tick), HEALING_S, poll_s=0.02)
            self._back_up()
            gap_s = BACKUP_GAP_S

    def _has_passed(self, tick: int) -> bool:
        return self.tick > tick or self._faults_ended

    def _back_up(self) -> None:
        self._backups_begun += 1
        name, counts = f"backup-{self._backups_begun}", self.cluster.counts
        made, client = Backup(self._root / name, self.tick), self.connect(name)
        counts["backups during a repair"] += not self._redundancy.is_full()
        with backup_folder.open_new(made.path) as to:
            manifest = backup.create(
                client, SimulatedAdmin(client), to, timeout_s=BACKUP_TIMEOUT_S, report=TracedProgress(self)
            )
        client.close()
        if [model.name for model in manifest.models] != [self._scenario.mode]:
            raise Violated(f"{name} lacks the model, although a majority holds it")
        counts["backups during a tick"] += self.tick > made.acknowledged
        self.backups.append(made)
