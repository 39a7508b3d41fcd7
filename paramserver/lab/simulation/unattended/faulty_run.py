"""Trains a job during a seed's episodes, and meanwhile takes backups and copies data directories at random moments.

After the episodes, all stopped servers return. The cluster must then be as safe as at its start, come to rest, and do
everything that it did on its first day.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

import numpy as np

import paramserver
from paramserver.admin import backup, backup_folder
from paramserver.common.checksum import digest
from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.lab.simulation import replica_counts
from paramserver.lab.simulation.calls import address_of
from paramserver.lab.simulation.models import shard_digest
from paramserver.lab.simulation.unattended import episodes
from paramserver.lab.simulation.unattended.backups import Backup
from paramserver.lab.simulation.unattended.clients import SimulatedAdmin, SimulatedClient, TracedProgress
from paramserver.lab.simulation.unattended.directories import DirectoryCopy, copy_directory
from paramserver.lab.simulation.unattended.fleet import HEALING_S
from paramserver.lab.simulation.unattended.history import STEP, WITH_TABLES, History, Job, State
from paramserver.lab.simulation.unattended.load import ProgramLoad
from paramserver.lab.simulation.unattended.machines import Machine
from paramserver.lab.simulation.unattended.oracle import REPLICAS, safety_of
from paramserver.lab.simulation.unattended.programs import SECOND_US, sleep, wait_until
from paramserver.lab.simulation.unattended.rescues import Rescues
from paramserver.lab.simulation.unattended.scenario import HEAL_AFTER_S, Scenario
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.catalogue.machine import CatalogueMachine

THINK_S = (0.0, 0.1, 1.2, 2.4, 3.0, 3.6)
TICKS_MIN = 5
TICK_MS = 80
"""About the duration of a tick. Directories are copied within it, so that many copies have half a tick."""
TICK_S_MAX = 8.0
"""While every group keeps a majority, no tick may take longer, although the client would wait for 30 s."""
COPIED_SHARE = 0.4
SNAPSHOT_SHARE = 0.2
HALF_STEP_SHARE = 0.03
BACKUP_GAP_S = 40.0
BACKUP_TIMEOUT_S = 30.0


class FaultyRun(ProgramLoad):
    def __init__(self, case: Case, scenario: Scenario, history: History, root: Path) -> None:
        super().__init__(case, scenario.places, founders=scenario.founders)
        self._scenario, self._history, self._root = scenario, history, root
        self._random = stream(case.seed, "unattended job")
        self._faults_ended = self._restart_is_wanted = self._may_have_stalled = False
        self._backups_begun = 0
        self._varies_replicas = replica_counts.varies(case)
        self.tick = 0
        """The number of acknowledged ticks."""
        self.backups: list[Backup] = []
        self._copies: list[DirectoryCopy] = []
        self._last_copies: list[DirectoryCopy] = []
        """The directories of all running servers after the last tick."""
        self.last_state: State | None = None
        self.fleet.before_loss, self.fleet.restart_worker = self._copy, self._restart_worker

    def watch(self) -> None:
        self.fleet.harm.watch()
        self._may_have_stalled |= self.fleet.may_stall

    def check(self) -> None:
        rescues = Rescues(self.world, self._root)
        self.backups += [rescues.of_stopped_cluster(self._last_copies), *rescues.at_random(self._copies)]

    def acknowledged(self) -> int:
        return self.tick

    # --- the job

    def main(self) -> None:
        job = self._start_worker()
        faults = self.start("faults", self._inject)
        backups = self.start("backups", self._back_up_at_random)
        while not self._faults_ended or self.tick < TICKS_MIN:
            kind = self._history.kinds[self.tick]
            if kind == STEP and job.name in WITH_TABLES and self._random.random() < HALF_STEP_SHARE:
                self._die_in_step(job)
                job = self._start_worker()
            elif self._restart_is_wanted:
                job = self._restarted(job)
            self._run_tick(job, kind)
            if not self._faults_ended and STEP in self._history.kinds[self.tick - 1 : self.tick + 1]:
                sleep(self._random.choice(THINK_S))
        wait_until(lambda: backups.finished and faults.finished, BACKUP_TIMEOUT_S)
        job = self._restarted(job)
        self.last_state = self._history.current(job)
        self._back_up()
        self._last_copies = [self._copy_of(machine) for machine in self.world.servers() if machine.handles]
        self._use_first_day_features(job.client)
        job.client.close()
        self._come_to_rest()

    def _start_worker(self) -> Job:
        """The worker always has the founders' addresses, as a job's unchanged command line does."""
        client = self.connect("job", list(map(address_of, self.world.founders)), self._root / "job.session")
        return Job(client, self._scenario.mode, self.world.seed)

    def _restarted(self, job: Job) -> Job:
        self.world.trace.add("job", "restarts")
        assert isinstance(job.client, SimulatedClient)
        # A member of rounds that is killed would keep its place until its lease ends.
        job.client.close() if job.name == "rounds" else job.client.kill()
        job = self._start_worker()
        self._restart_is_wanted = False
        self.world.counts["workers restarted"] += 1
        return job

    def _restart_worker(self) -> None:
        self._restart_is_wanted = True
        self.fleet.wait(lambda: not self._restart_is_wanted, "the worker's restart")

    def _run_tick(self, job: Job, kind: str) -> None:
        world = self.world
        for machine in world.servers():
            if self._random.random() < COPIED_SHARE:
                world.scheduler.after(self._random.randrange(TICK_MS * MS), partial(self._copy, machine))
            if self._random.random() < SNAPSHOT_SHARE:
                machine.later(self._random.randrange(TICK_MS * MS), "", machine.want_snapshots)
        world.trace.add("job", f"begins tick {self.tick}, a {kind}, at step {self._history.step_at(self.tick)}")
        began_us, self._may_have_stalled = world.scheduler.now_us, self.fleet.may_stall
        job.run(self.tick, kind)
        if (took_s := (world.scheduler.now_us - began_us) / SECOND_US) > TICK_S_MAX and not self._may_have_stalled:
            raise Violated(f"tick {self.tick} took {took_s:.1f} s, although every group had a majority")
        self.tick += 1
        world.counts["ticks during a repair"] += self._is_repairing()

    def _is_repairing(self) -> bool:
        return any(map(self.fleet.oracle.lagging_nodes, self.world.groups))

    def _die_in_step(self, job: Job) -> None:
        """Send a step to all groups but one, and kill the workers. A backup must succeed before they restart."""
        self.world.trace.add("job", f"dies in tick {self.tick}")
        assert isinstance(job.client, SimulatedClient)
        job.client.mute(self._random.choice(job.ranks[0].groups))
        job.start_step(self.tick)
        sleep(self._random.uniform(0.1, 0.3))
        job.client.kill()
        for machine in self.world.servers():
            self._copy(machine)
            machine.later(0, "", machine.want_snapshots)
        sleep(self._random.uniform(0, 1))
        self._back_up()
        self.world.counts["backups of a job that died in a step"] += 1

    # --- the faults, and what must hold after them

    def _inject(self) -> None:
        fleet = self.fleet
        fleet.settle()
        at_start = {group: fleet.oracle.healthy_voters(group) for group in self.world.groups}
        for name in self._scenario.episodes:
            if not episodes.play(fleet, name):
                raise Violated(f"the cluster does not allow the episode {name}")
        if not self._scenario.episodes:
            episodes.play_at_random(fleet, varies_replicas=self._varies_replicas)
        # Some servers stay down while the cluster must take a backup, a lock and a table.
        self._faults_ended, self._voters_at_start = True, at_start

    def _use_first_day_features(self, client: paramserver.Client) -> None:
        """A table that drops keys needs a feature of every node, and a model in rounds has not used it before."""
        client.lock("first").acquire()
        if any(machine.memory and machine.handles.keys() - {CATALOGUE_GROUP} for machine in self.world.servers()):
            return  # A small server may hold an empty data group. A table is then rightly rejected for its size.
        initial = {"w": np.zeros(4, np.float32)}
        tables = {"t": paramserver.table(4, paramserver.sgd(0.1), max_rows=800, buckets=16, when_full="drop")}
        client.model("later", initial, optimizer=paramserver.sgd(0.1), rank=0, initial=initial, tables=tables)

    def _come_to_rest(self) -> None:
        """With all servers back, no group may be less safe than if healing had done nothing."""
        fleet = self.fleet
        for machine in fleet.stopped():
            machine.start()
        fleet.settle()
        fleet.calm_down()
        fleet.wait(self._is_as_safe_as_at_start, "restoring the safety of the first day")
        with fleet.changing_nothing("the cluster was idle and had no faults"):
            sleep(HEAL_AFTER_S)
        fleet.wait(self._are_replicas_equal, "the last entries")

    def _is_as_safe_as_at_start(self) -> bool:
        """Return whether each group is as safe as on its first servers, unless it has outgrown one of those.

        A group need not keep more voters than the cluster's number of replicas.
        """
        oracle, replicas = self.fleet.oracle, self.fleet.conditions.replicas or REPLICAS
        if not all(map(self.world.leader, self.world.groups)) or oracle.shortfall():
            return False
        return all(
            safety_of(oracle.healthy_voters(group)).is_at_least(safety_of(voters).with_replicas(replicas))
            for group, voters in self._voters_at_start.items()
            if all(oracle.has_room(machine, group) for machine in voters)
        )

    def _are_replicas_equal(self) -> bool:
        for group in self.world.groups:
            servers = [machine.server for machine in self.fleet.oracle.healthy_voters(group) if machine.server]
            states = [server.parts.groups.hosted[group].machine for server in servers]
            if len({_digest_of(state) for state in states}) != 1:
                return False
        return True

    # --- backups and copies

    def _copy_of(self, machine: Machine) -> DirectoryCopy:
        return copy_directory(machine, self.world.servers()[machine], self.tick, self.world.scheduler.now_us)

    def _copy(self, machine: Machine) -> None:
        server = self.world.servers().get(machine)
        # Until a directory has the cluster's id, it cannot be matched with one from after a complete replacement.
        if server is not None and machine.handles and server.disk.identity.founding:
            self._copies.append(self._copy_of(machine))

    def _back_up_at_random(self) -> None:
        """Start most backups together with a tick."""
        source = stream(self.world.seed, "unattended backups")
        while not wait_until(lambda: self._faults_ended, source.uniform(0, BACKUP_GAP_S), 0.2):
            wait_until(partial(self._has_passed, self.tick), HEALING_S, poll_s=0.02)
            self._back_up()

    def _has_passed(self, tick: int) -> bool:
        return self.tick > tick or self._faults_ended

    def _back_up(self) -> None:
        self._backups_begun += 1
        name, counts = f"backup-{self._backups_begun}", self.world.counts
        addresses = [address_of(machine.node) for machine, server in self.world.servers().items() if server.is_ready]
        made, client = Backup(self._root / name, self.tick), self.connect(name, addresses)
        counts["backups during a repair"] += self._is_repairing()
        try:
            with backup_folder.open_new(made.path) as to:
                manifest = backup.create(
                    client,
                    SimulatedAdmin(client, addresses),
                    to,
                    timeout_s=BACKUP_TIMEOUT_S,
                    report=TracedProgress(self.world),
                )
        except backup.Leaderless:
            if self._may_have_stalled:  # A backup needs a leader in every group.
                return
            raise
        finally:
            client.close()
        if [model.name for model in manifest.models] != [self._scenario.mode]:
            raise Violated(f"{name} lacks the model, although a majority holds it")
        counts["backups during a tick"] += self.tick > made.acknowledged
        self.backups.append(made)


def _digest_of(state: object) -> bytes:
    if isinstance(state, CatalogueMachine):
        return digest(bytes(chunk) for chunk in state.snapshot())
    return shard_digest(state)  # type: ignore[arg-type]
