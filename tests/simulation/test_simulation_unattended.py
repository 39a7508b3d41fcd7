"""A cluster without an operator restores its redundancy (I6 healing), and its backups and rescues are states
that existed (R4 pinned-step, W11 rescued-state-existed).
"""

import asyncio
from dataclasses import replace

import pytest

from paramserver.admin import backup, backup_folder
from paramserver.lab.simulation import campaign
from paramserver.lab.simulation.transport import MachineCalls
from paramserver.lab.simulation.unattended.backups import Backup
from paramserver.lab.simulation.unattended.clients import SimulatedAdmin, TracedProgress
from paramserver.lab.simulation.unattended.history import MODES, STEP, WRITE, History, Job
from paramserver.lab.simulation.unattended.load import ProgramLoad
from paramserver.lab.simulation.unattended.programs import sleep, wait_until
from paramserver.lab.simulation.unattended.scenario import draw_unattended_case
from tests.sampling import rotating
from tests.simulation.scripted_faults import servers


def run(seed):
    report = campaign.run_one(seed, kind=campaign.UNATTENDED, protocol="paxos" if seed % 2 else "raft")
    report.raise_if_failed()
    return report


@pytest.mark.parametrize("seed", rotating(range(20), 1))
def test_redundancy_returns_and_backups_continue_the_history(seed):
    counts, mode = run(seed).counts, list(MODES)[seed % len(MODES)]
    assert {"redundancy restored", f"backup restored: {mode}", f"rescue restored: {mode}"} <= counts.keys()


@pytest.mark.long
def test_a_seed_is_repeatable():
    first, second = run(3), run(3)
    assert (first.trace_hash, first.events, first.counts) == (second.trace_hash, second.events, second.counts)


class EditsDuringBackup(ProgramLoad):
    """A client writes rows while a backup takes its cut. The history is recorded by repeating the job afterwards."""

    KINDS = (STEP, *[WRITE] * 8)

    def __init__(self, root, holds_rank):
        super().__init__(replace(draw_unattended_case(0, nodes=3), groups=2), servers(3), founders=3)
        self._root, self._holds_rank = root, holds_rank

    def main(self):
        client = self.connect("job")
        with Job(client, "fixed", 0) as job:
            job.run(0, STEP)
            if not self._holds_rank:
                job.close()
                job.ranks = [client.model("fixed")]
            backing_up = self.start("backup", self._back_up)
            for tick in range(1, len(self.KINDS)):
                job.run(tick, WRITE)
                sleep(0.1)
            wait_until(lambda: backing_up.finished, 30)
        client.delete("fixed")
        history = History(0, self.KINDS, self._root)
        with Job(client, "fixed", 0) as job:
            for tick, kind in enumerate(self.KINDS):
                job.run(tick, kind)
                history.record(job, tick + 1)
        history.tick_of(Backup(self._root / "backup").checkpoint, half_edit=True)

    def _back_up(self):
        client = self.connect("backup")
        with backup_folder.open_new(self._root / "backup") as to, pytest.MonkeyPatch.context() as patch:
            patch.setattr(MachineCalls, "call", delayed(MachineCalls.call, group=2))
            backup.create(
                client,
                SimulatedAdmin(client, self.world.hosts()),
                to,
                timeout_s=30,
                report=TracedProgress(self.world),
            )


def delayed(call, group):
    async def late_call(self, address, method, request, *arguments, **options):
        if method.endswith("/Execute") and request.group == group:
            await asyncio.sleep(0.8)
        return await call(self, address, method, request, *arguments, **options)

    return late_call


@pytest.mark.parametrize("holds_rank", [True, False])
def test_a_backup_has_the_same_edits_in_every_group(holds_rank, tmp_path):
    """One group gets its pin several edits later than the other."""
    EditsDuringBackup(tmp_path, holds_rank).run().raise_if_failed()
