"""Checks a run with faults on a new cluster without faults (W11 rescued-state-existed).

The cluster first repeats the job from the start, and records the history. Each backup and rescue must be
a state of that history. It restores some of them, which must continue the history.
"""

from __future__ import annotations

from dataclasses import replace

from paramserver.admin import backup
from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.schedule import stream
from paramserver.lab.simulation.unattended.backups import BACKUP, MIXED, Backup
from paramserver.lab.simulation.unattended.clients import SimulatedAdmin, SimulatedClient, TracedProgress
from paramserver.lab.simulation.unattended.faulty_run import BACKUP_TIMEOUT_S, FaultyRun
from paramserver.lab.simulation.unattended.history import History, Job, has_half_a_push
from paramserver.lab.simulation.unattended.load import ProgramLoad
from paramserver.lab.simulation.unattended.scenario import Place
from paramserver.worker.checkpoint.contents import Checkpoint


def _is_unfinished(checkpoint: Checkpoint) -> bool:
    return checkpoint.unfinished is not None or has_half_a_push(checkpoint)


class Verification(ProgramLoad):
    """The new cluster has one server, and often another number of groups."""

    def __init__(self, case: Case, faulty: FaultyRun, mode: str, history: History) -> None:
        self._random = stream(case.seed, "unattended verification")
        runtime = replace(case.options.runtime, snapshot_log_bytes_min=1 << 30)
        options = replace(case.options, runtime=runtime)
        groups = stream(case.seed, "new cluster").choice((1, 1, 1, 1, 2, 3))
        super().__init__(replace(case, nodes=1, groups=groups, options=options), [Place()], founders=1)
        self._faulty, self._mode, self._history = faulty, mode, history
        self._checked = 0

    def operations_checked(self) -> int:
        return self._checked

    def main(self) -> None:
        faulty, backups = self._faulty, self._faulty.backups
        client = self.connect("verification")
        restored = self._draw_restored(backups)
        self._record_history(client, backups, restored)
        if faulty.last_state != self._history.states[self._mode][faulty.tick]:
            raise Violated(f"after {faulty.tick} ticks, the model differs from the same job without faults")
        for made in backups:
            self._compare(made)
        for made in restored:
            self.world.trace.add("verification", f"restores {made.path.name}")
            client.delete(self._mode, force=True)
            self._restore_and_train(client, made)

    def _draw_restored(self, backups: list[Backup]) -> list[Backup]:
        """Choose one backup, one rescue and one mixed rescue. Add each half step, which only training can check."""
        by_source = {made.source: made for made in self._random.sample(backups, len(backups))}
        return [made for made in backups if made in by_source.values() or _is_unfinished(made.checkpoint)]

    def _record_history(self, client: SimulatedClient, backups: list[Backup], restored: list[Backup]) -> None:
        """Run the job, and record only the states that a comparison needs."""
        history, needed = self._history, {self._faulty.tick}
        for made in backups:
            if made.source != MIXED:
                needed.update(history.ticks_at(made.checkpoint.step))
                if made in restored:
                    needed.add(history.resumed_until(made.checkpoint.step))
        with Job(client, self._mode, self.world.seed) as job:
            for tick in range(max(needed) + 1):
                if tick:
                    job.run(tick - 1, history.kinds[tick - 1])
                if tick in needed:
                    history.record(job, tick)

    def _compare(self, made: Backup) -> None:
        self.world.trace.add("verification", f"compares {made.path.name}")
        if made.source == MIXED:
            return
        if (tick := self._history.tick_of(made.checkpoint, half_edit=made.source == BACKUP)) < made.acknowledged:
            raise Violated(f"{made.path.name} has {tick} ticks, but {made.acknowledged} were acknowledged before it")
        self._checked += 1

    def _restore_and_train(self, client: SimulatedClient, made: Backup) -> None:
        history, manifest, checkpoint, counts = self._history, made.manifest, made.checkpoint, self.world.counts
        admin, report = SimulatedAdmin(client, self.world.hosts()), TracedProgress(self.world)
        restored = backup.restore(client, admin, made.path, manifest, timeout_s=BACKUP_TIMEOUT_S, report=report)
        if restored.failed:
            raise Violated(f"{made.path.name} cannot be restored: {restored.failed}")
        if made.source == MIXED:
            history.resume_mixed(client, checkpoint)
        else:
            history.resume(client, checkpoint)
        counts[f"{made.source} restored: {self._mode}"] += 1
        counts["half steps restored"] += checkpoint.unfinished is not None
        counts["half pushes restored"] += has_half_a_push(checkpoint)
