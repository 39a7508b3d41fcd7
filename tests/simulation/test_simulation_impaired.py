"""A job beside one impaired server keeps its progress, and the servers tell the truth about it (C11 one-verdict)."""

from dataclasses import replace

import pytest

from paramserver.lab.simulation import campaign
from paramserver.lab.simulation.impaired.scenario import Ending, Impairment, Space
from paramserver.lab.simulation.impaired.script import MUST_BE_REACHED
from tests.simulation.impaired_scenarios import HEALTHY, reach

pytestmark = pytest.mark.timeout(600)

SCENARIOS = {
    "filled volume": (
        replace(HEALTHY, impairment=Impairment.FILLED_VOLUME, victim=1, second_job=True, ending=Ending.REPAIRED),
        ("cause full disk", "rejoined", "models admitted"),
    ),
    "slow disk": (
        replace(HEALTHY, impairment=Impairment.SLOW_DISK, slowdown=8, ending=Ending.RESTARTED),
        ("cause slow disk", "commands delayed"),
    ),
    "slow disk with locks": (
        replace(HEALTHY, impairment=Impairment.SLOW_DISK, victim=1, slowdown=8, locks=True, ending=Ending.WIPED),
        ("cause slow disk", "locks granted", "waited for admission"),
    ),
    "slow disk with pauses": (
        replace(HEALTHY, impairment=Impairment.SLOW_DISK, slowdown=6.2, pauses_s=(2, 8), ending=Ending.REPAIRED),
        ("cause slow disk", "verdict following", "rejoined"),
    ),
    "CPU quota": (
        replace(HEALTHY, impairment=Impairment.CPU_QUOTA, victim=1, slowdown=9, second_job=True, compute_s=1.5),
        ("cause cpu", "verdict unfit"),
    ),
    "hidden quota": (
        replace(HEALTHY, space=Space.HIDDEN_QUOTA),
        ("quota found", "stopped after health --strict", "waits ended"),
    ),
}
"""A scenario for each fault, and the states that it must reach. The mutations of the policies name these cases."""


@pytest.mark.parametrize("fault", SCENARIOS, ids=lambda fault: fault.replace(" ", "-"))
def test_known_fault_reaches_its_policy(fault):
    reach(*SCENARIOS[fault])


def test_a_sweep_fails_if_no_seed_reaches_a_state():
    totals = campaign.Totals()
    totals.counts.update(set(MUST_BE_REACHED) - {"rejoined"})
    totals.kinds[campaign.IMPAIRED] = campaign.COVERING_SEEDS - 1
    assert totals.unreached() == []
    totals.kinds[campaign.IMPAIRED] += 1
    assert totals.unreached() == totals.as_json(1)["unreached"] == ["rejoined"]
