"""Saves and cuts while all workers are dead in the middle of a step, on simulated clusters (R4 pinned-step).

Each save is compared with a reference run, block by block, and so is the run that continues from it after a load.
"""

from dataclasses import replace
from functools import partial

import pytest

from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.schedule import MS
from paramserver.lab.simulation import changer
from paramserver.lab.simulation.system import SystemLoad, draw_system_case, run_load
from tests.simulation.seeds import new_seeds, run_until


class Abandoning(SystemLoad):
    """A load in which one group holds back a step's contributions, then drops them after all workers are killed."""

    def begin(self, cluster):
        self._deaths = []
        super().begin(cluster)
        cluster.scheduler.after(1000 * MS, self._abandon)
        self._changer.left = 1 << 30  # The changer is then not killed at random and requests no future step.

    def heal(self):
        super().heal()
        self._changer.left = min(self._changer.left, 1)

    def _abandon(self) -> None:
        after = self.cluster.scheduler.after
        leader = self._servers[self.cluster.leader_of(1)].parts.shards[1]
        leader.handing_over(99)
        self._changer.life += 1  # Restart the changer, which looks up the leaders only at startup.
        after(MS, self._changer.start)
        for worker in self._workers:
            after(100 * MS, lambda worker=worker: self.kill(worker, 1500))
        after(200 * MS, lambda: (leader._end_all(leader.not_leader()), leader.handing_over(0)))


@pytest.fixture(autouse=True)
def busy_changer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changer, "PAUSE_MS", (20, 200))
    monkeypatch.setattr(changer, "SAVE_PERCENT", 100)


def run(seed: int, **kind: bool) -> Report:
    case = replace(draw_system_case(seed, nodes=3), plan=(), profile=Profile())
    case = replace(case, options=replace(case.options, load_ms=2500))
    return run_load(case, Abandoning(seed=seed, load_ms=case.options.load_ms, stall_s=0.05, **kind))


@pytest.mark.timeout(200)
def test_an_unfinished_step_is_saved_and_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    """All workers die after only some groups have applied a step. That state is saved and loaded correctly."""
    check = changer.SimulatedChanger._check

    def keep_only_unfinished(self, saver, saved, wanted) -> None:
        check(self, saver, saved, wanted)
        if saved.unfinished is None:
            self._file = None

    monkeypatch.setattr(changer.SimulatedChanger, "_check", keep_only_unfinished)
    monkeypatch.setattr(changer, "KEEPS", (changer.LOAD,) * 5)
    run_until(partial(run, keeping=True), "unfinished step loaded")


@pytest.mark.timeout(200)
def test_a_cut_does_not_wait_for_an_unfinished_step() -> None:
    run_until(partial(run, cutting=True), "unfinished step saved")


@pytest.mark.parametrize("seed", new_seeds("partial steps"))
def test_a_new_seed_passes(seed: int) -> None:
    run(seed, keeping=seed % 2 == 0, cutting=seed % 2 == 1).raise_if_failed()
