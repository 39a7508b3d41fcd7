"""Clusters and episodes that are written out, so that a change of the code cannot shift what they cover.

The episodes and their checks are those of the `unattended` seeds, in `lab/simulation/unattended/episodes.py`.
"""

from dataclasses import dataclass, replace

from paramserver.consensus.simulation.report import Report
from paramserver.lab.simulation.replica_counts import CHANGES
from paramserver.lab.simulation.unattended.run import run_unattended_case
from paramserver.lab.simulation.unattended.scenario import Place, Scenario, draw_kinds, draw_unattended_case


@dataclass(frozen=True)
class Script:
    """The first `founders` of the places start with replicas. `reaches` lists counters that must be nonzero."""

    places: tuple[Place, ...]
    episodes: tuple[str, ...]
    founders: int = 3
    groups: int = 2
    reaches: tuple[str, ...] = ()

    def run(self, seed: int) -> Report:
        case = replace(draw_unattended_case(seed, nodes=len(self.places)), groups=self.groups)
        # A model in rounds has no table, so the table at the end of the run is the cluster's first.
        scenario = Scenario(
            mode="rounds",
            places=self.places,
            founders=self.founders,
            episodes=self.episodes,
            kinds=draw_kinds(seed, "rounds"),
        )
        return run_unattended_case(case, scenario)


def servers(count: int, *, automatic: bool = False) -> tuple[Place, ...]:
    return (Place(joins_automatically=automatic),) * count


def in_zones(zones: str) -> tuple[Place, ...]:
    return tuple(Place(zone=zone, machine=str(at)) for at, zone in enumerate(zones))


def on_machines(machines: str) -> tuple[Place, ...]:
    return tuple(Place(machine=machine) for machine in machines)


CHANGE = "the_number_of_replicas_changes"
SMALL = (Place(is_small=True),)

IDENTITY = {
    "empty founders": Script(servers(6), ("the_founders_return_empty",)),
    "second cluster": Script(servers(6), ("the_founders_found_a_second_cluster",), reaches=("directories set aside",)),
    "death and wipe": Script(servers(4), ("a_server_dies", "the_metadata_leader_is_wiped")),
    "every server rebuilt": Script(servers(3), ("every_server_is_replaced_twice",)),
    "every machine replaced": Script(
        servers(3, automatic=True), ("every_server_is_replaced_twice",), reaches=("a new machine joins",)
    ),
    "late mount": Script(servers(3), ("a_volume_is_mounted_late",), reaches=("directories set aside",)),
    "old copy": Script(servers(3), ("a_server_starts_on_an_old_copy",)),
    "stale voter": Script(servers(5), ("a_stale_server_must_vote",), founders=5),
}

HEALING = {
    "brief fault": Script(servers(4), ("a_fault_is_brief",)),
    "full disk": Script(servers(4), ("a_disk_is_full",), reaches=("voters moved",)),
    "crash loop": Script(servers(4), ("a_server_crashes_in_a_loop",)),
    "crash loop among five": Script(servers(5), ("a_server_crashes_in_a_loop",), founders=5),
    "crash loop in a zone": Script(in_zones("abcb"), ("a_server_crashes_in_a_loop",)),
    "unreachable spare": Script(servers(5), ("a_leader_cannot_reach_a_spare",)),
    "crowded founders": Script(in_zones("aaabc"), ("a_worker_restarts",), founders=5),
    "former voter": Script(
        servers(5), ("a_server_dies", "a_server_dies", "the_first_stopped_server_returns"), founders=5
    ),
    "changing leader": Script(servers(4), ("the_metadata_leader_keeps_changing",)),
    "broken link": Script(servers(4), ("only_the_metadata_leader_loses_a_server",), groups=3),
    "missed voter": Script(
        in_zones("aabb"),
        ("the_survey_misses_the_only_voter_in_a_zone",),
        groups=3,
        reaches=("voters that only the survey missed",),
    ),
    "zone outage": Script(in_zones("abcab"), ("a_zone_has_an_outage",)),
    "shared machines": Script(on_machines("aabbcc"), ("several_servers_die_at_once",), founders=6),
    "maintenance": Script(servers(4), ("a_server_is_in_maintenance",)),
    "stopped group": Script(servers(5), ("a_stopped_group_needs_a_late_volume",), founders=5),
    "large metadata group": Script(servers(5), ("a_server_dies", "stopped_servers_return"), founders=5),
    "five replicas": Script(
        in_zones("aabbc"), (CHANGE, "several_servers_die_at_once", "stopped_servers_return", CHANGE), reaches=CHANGES
    ),
    "four founders": Script(in_zones("aabcc"), ("a_server_dies", "stopped_servers_return"), founders=4),
    "five would share a machine": Script(
        tuple(Place(zone=machine[0], machine=machine) for machine in ("a1", "b1", "b2", "b2", "b2")),
        ("a_worker_restarts",),
    ),
    "many groups": Script(servers(4), ("a_server_dies", "stopped_servers_return"), groups=5),
    "small spare": Script(servers(3) + SMALL, ("a_server_dies",), reaches=("too few servers",)),
    "small server outgrown": Script(
        (Place(zone="c", machine="small", is_small=True), *in_zones("abb")), ("a_server_dies",)
    ),
    "failing target": Script(servers(5), ("the_target_of_a_repair_fails",)),
    "operator's move": Script(servers(4), ("an_operator_moves_a_replica",)),
    "expiry": Script(servers(3, automatic=True), ("a_machine_expires_and_returns",), reaches=("nodes expired",)),
    "no spare": Script(servers(3, automatic=True), ("a_server_is_down_for_long",)),
    "long absence": Script(servers(4), ("a_server_is_down_for_long",)),
}
SCRIPTS = IDENTITY | HEALING
