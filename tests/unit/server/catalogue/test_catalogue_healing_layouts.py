"""Healing comes to rest in a safe placement, whatever the zones and machines are (I6 healing).

The simulation reaches only a few of these layouts per seed. Here each repair completes at once.
"""

import asyncio
import random
from dataclasses import replace
from itertools import combinations
from types import SimpleNamespace

import pytest

from paramserver.consensus.core.interface import Configuration
from paramserver.lab.simulation.unattended.oracle import safety_of
from paramserver.server.catalogue.placement import healing
from paramserver.server.catalogue.placement.absences import Delays
from paramserver.server.catalogue.placement.facts import Absence, Absences
from tests.sampling import sample
from tests.unit.server.catalogue.healing_helpers import cluster_of

DELAYS = Delays.of(600)
ROUNDS_MAX, LAYOUTS = 20, 40


def draw_cluster(source):
    count = source.randint(4, 8)
    founders = source.randint(3, count)
    _, admin = cluster_of(founders, range(founders + 1, count + 1))
    placement, survey = asyncio.run(admin.observe())
    names, per_zone = source.choice([[""], "ab", "abc", "abcd"]), source.randint(1, 5)
    zones = {node: source.choice(names) for node in survey.up}
    machines = {node: f"{zone}{source.randrange(per_zone)}" for node, zone in zones.items()}
    return placement, replace(survey, zones=zones, machines=machines, replicas={}, starting=frozenset())


def after_repairs(placement, survey, absences):
    """Return the survey after one decision. Each replica has the number of its node."""
    voters = {group: one.voter_nodes() for group, one in survey.groups.items()}
    held = {(group, node): node for group, nodes in voters.items() for node in nodes}
    for repair in healing.decide(placement, replace(survey, replicas=held), absences, DELAYS).repairs:
        voters |= {one.observed.group: one.voters for one in repair.actions.regroups}
        for move in repair.actions.reshape.moves if repair.actions.reshape else ():
            voters[move.group] = (*(node for node in voters[move.group] if node != move.from_node), move.to_node)
    groups = {group: replace(one, configuration=Configuration(voters[group])) for group, one in survey.groups.items()}
    return replace(survey, groups=groups)


def without(survey, nodes):
    """Return the survey if these nodes do not respond to it. Their zones and machines are then unknown."""
    up = survey.up - set(nodes)
    zones, machines = ({node: known[node] for node in up} for known in (survey.zones, survey.machines))
    return replace(survey, up=up, zones=zones, machines=machines)


def at_rest(placement, survey, absences):
    for _ in range(ROUNDS_MAX):
        before, survey = survey, after_repairs(placement, survey, absences)
        if layout(survey) == layout(before):
            return survey
    pytest.fail(f"healing does not come to rest on the machines {survey.machines}")


def layout(survey):
    return {group: set(one.voter_nodes()) for group, one in survey.groups.items()}


def safety(survey, nodes):
    places = (SimpleNamespace(zone=survey.zones[node], machine=survey.machines[node]) for node in nodes)
    return safety_of([SimpleNamespace(config=place) for place in places])


@pytest.mark.parametrize("seed", sample(range(50), 2))
def test_healing_rests_where_no_three_servers_would_be_safer(seed):
    source = random.Random(seed)
    for _ in range(LAYOUTS):
        placement, survey = draw_cluster(source)
        survey = at_rest(placement, survey, Absences())
        safest = max(safety(survey, nodes) for nodes in combinations(survey.up, 3))
        assert all(safety(survey, nodes) >= safest for nodes in layout(survey).values()), survey.machines


@pytest.mark.parametrize("seed", sample(range(50), 2))
def test_healing_rests_while_a_server_keeps_crashing(seed):
    source = random.Random(seed)
    for _ in range(LAYOUTS):
        placement, survey = draw_cluster(source)
        complete, victim = survey, source.choice(sorted(survey.up))
        absences, seen = Absences((Absence(victim, DELAYS.replace_ms, 0),)), []
        for down in [[victim], []] * 2:
            survey = at_rest(placement, without(replace(complete, groups=survey.groups), down), absences)
            seen.append(layout(survey))
        assert seen[-1] == seen[-2], (complete.machines, victim)


@pytest.mark.parametrize("seed", sample(range(50), 2))
def test_a_brief_absence_changes_nothing(seed):
    """Some nodes miss one survey. They may still be down, or already be connected to the leaders again."""
    source = random.Random(seed)
    for _ in range(LAYOUTS):
        placement, survey = draw_cluster(source)
        survey = at_rest(placement, survey, Absences())
        connected = dict.fromkeys({0, *survey.up}, survey.up)
        for absent in [*combinations(survey.up, 1), source.sample(sorted(survey.up), 2)]:
            silent = without(survey, absent)
            for seen in (silent, replace(silent, connected=connected), survey):
                for absences in (Absences(), Absences(tuple(Absence(node, 1000, 0) for node in absent))):
                    assert layout(after_repairs(placement, seen, absences)) == layout(survey), (survey.machines, absent)
