"""A cluster stays itself (I8 one-founding) and keeps its groups safe (I6 healing) in each scripted situation.

Training continues in every run, and stays bit-identical to the reference run.
"""

import pytest

from paramserver.lab.simulation.unattended.episodes import EPISODES
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.lab.simulation.unattended.scenario import HEAL_AFTER_S
from tests.simulation.scripted_faults import SCRIPTS, Script, in_zones


def check(name, seed):
    report = SCRIPTS[name].run(seed)
    report.raise_if_failed()
    assert {*SCRIPTS[name].episodes, *SCRIPTS[name].reaches} <= report.counts.keys()


@pytest.mark.parametrize("name", SCRIPTS)
def test_script(name):
    check(name, seed=0)


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("name", SCRIPTS)
def test_script_with_other_timing(name, seed):
    check(name, seed)


def the_survey_misses_the_only_voter_in_a_zone(fleet):
    """The metadata leader cannot reach a voter that keeps up with the leader of its own group."""
    fleet.calm_down()
    world, here = fleet.world, fleet.leader(0)
    for group in world.groups:
        voters, before = fleet.oracle.healthy_voters(group), world.configuration(group)
        lone = min(voters, key=lambda voter: sum(one.config.zone == voter.config.zone for one in voters))
        if len({here, lone, fleet.leader(group)}) == 3:
            links = [(here.node, lone.node), (lone.node, here.node)]
            world.network.cut(links)
            with fleet.stalling():
                sleep(2 * HEAL_AFTER_S)
            assert world.configuration(group) == before, f"healing changed group {group}"
            world.network.heal(links)
            return True
    return False


def test_a_voter_of_unknown_zone_moves_no_other_voter(monkeypatch):
    """Voters in the zones (a, a, b) cannot be separated. If b is unknown, a move from a to b seems to separate them."""
    monkeypatch.setitem(EPISODES, "missed voter", the_survey_misses_the_only_voter_in_a_zone)
    Script(in_zones("aabb"), ("missed voter",), groups=3).run(seed=0).raise_if_failed()
