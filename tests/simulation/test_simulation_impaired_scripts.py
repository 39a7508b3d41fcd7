"""Impaired servers in scenarios that are written down, so that they do not shift with the seeds (C11 one-verdict).

To keep a failed seed, copy the fields that matter from its report into `SCENARIOS`.
"""

from dataclasses import replace

import pytest

from paramserver.consensus.transport.fitness import Cause, State
from paramserver.lab.simulation.impaired.machines import bytes_per_s
from paramserver.lab.simulation.impaired.scenario import Impairment
from paramserver.lab.simulation.impaired.script import Script
from tests.simulation.impaired_scenarios import DISK_MB_PER_S, HEALTHY, NODES, reach, run

pytestmark = pytest.mark.timeout(600)

SCENARIOS = {
    "a far slower disk beside a job that computes": (
        replace(HEALTHY, impairment=Impairment.SLOW_DISK, slowdown=8, compute_s=2),
        ["verdict unfit"],
    ),
    "a slower disk within the limit": (
        replace(HEALTHY, impairment=Impairment.SLOW_DISK, slowdown=2.3),
        ["verdict slower", "set the pace"],
    ),
}
"""Each scenario, and the states that it must reach."""


@pytest.mark.parametrize("name", SCENARIOS, ids=lambda name: name.replace(" ", "-"))
def test_scenario_keeps_progress_truth_and_calm(name):
    reach(*SCENARIOS[name])


class SlowDisks(Script):
    def limit_disks(self, nodes, slowdown):
        for node in nodes:
            self._cluster.nodes[node].limit_disk_rate(bytes_per_s(DISK_MB_PER_S / slowdown))

    def train(self, seconds):
        yield from self._until(self._is_settled, 60, "the cluster did not settle")
        yield from self._wait(seconds)

    def unfit(self):
        return {node: verdict.cause for node, verdict in self._verdicts().items() if verdict.state is State.UNFIT}

    def _watch(self):
        """The usual check allows only one victim."""


def test_two_slow_disks_of_three_stay_reported_until_they_are_repaired():
    class TwoSlowDisks(SlowDisks):
        def run(self):
            yield from self.train(15)
            self.limit_disks((2, 3), slowdown=8)
            yield from self._wait(90)
            for _ in range(20):
                assert self.unfit() == {2: Cause.SLOW_DISK, 3: Cause.SLOW_DISK}
                assert "health --strict" not in self._operator.may_stop().values()
                yield from self._wait(5)
            self.limit_disks((2, 3), slowdown=1)
            yield from self._until(lambda: not self.unfit(), 60, "the repaired disks stayed unfit")
            assert self._alarms == {2: 1, 3: 1}

    run(HEALTHY, TwoSlowDisks)


def test_three_slow_disks_of_three_raise_no_alarm():
    class ThreeSlowDisks(SlowDisks):
        def run(self):
            yield from self.train(15)
            self.limit_disks(NODES, slowdown=8)
            yield from self._wait(120)
            assert not self._alarms
            self.limit_disks(NODES, slowdown=1)

    run(HEALTHY, ThreeSlowDisks)
