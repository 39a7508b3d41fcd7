"""Runs a scenario of an impaired server that a test has written down. The seed then decides only the timing."""

from paramserver.lab.simulation import campaign
from paramserver.lab.simulation.impaired.load import run_scenario
from paramserver.lab.simulation.impaired.scenario import Ending, Impairment, Scenario, Space, draw_impaired_case
from paramserver.lab.simulation.impaired.script import Script
from tests.simulation.seeds import run_until

NODES, DISK_MB_PER_S = (1, 2, 3), 25
HEALTHY = Scenario(
    model_mb=24,
    ranks=1,
    disk_mb_per_s=dict.fromkeys(NODES, DISK_MB_PER_S),
    link_mb_per_s=dict.fromkeys(NODES, 8 * DISK_MB_PER_S),
    core_mb_per_s=dict.fromkeys(NODES, 4 * DISK_MB_PER_S),
    space=Space.AMPLE,
    space_mb=500,
    locks=False,
    second_job=False,
    impairment=Impairment.NONE,
    victim=2,
    slowdown=1,
    pauses_s=None,
    lost_links=(),
    ending=Ending.WIPED,
)


def run(scenario, script=Script, seed=0):
    with campaign.quiet():
        report = run_scenario(draw_impaired_case(seed, nodes=len(NODES)), scenario, script)
    report.raise_if_failed()
    return report


def reach(scenario, states):
    """Run the scenario until one run reaches all of `states`. The first seed almost always suffices."""
    run_until(lambda seed: run(scenario, seed=seed), tuple(states), seeds=range(5))
