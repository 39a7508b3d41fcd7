"""Ends a story: repairs the network and the name, starts what is left of the main cluster, and expects it to heal."""

from __future__ import annotations

from paramserver.consensus.simulation.errors import Violated
from paramserver.lab.simulation.stories.checks import Checks
from paramserver.lab.simulation.stories.events import MAIN, OTHER
from paramserver.lab.simulation.stories.people import People
from paramserver.lab.simulation.stories.stage import MEMBERS, Stage
from paramserver.lab.simulation.stories.truth import Volume
from paramserver.lab.simulation.unattended.machines import Machine
from paramserver.lab.simulation.unattended.programs import sleep, wait_until
from paramserver.lab.simulation.unattended.scenario import HEAL_AFTER_S
from paramserver.lab.simulation.waivers import waive
from paramserver.server.catalogue.bootstrap import REPLICAS_MIN
from paramserver.server.catalogue.state import NodeState

HEALING_S = 15 * HEAL_AFTER_S
FOUNDING_S = 60


class Ending:
    def __init__(self, stage: Stage, people: People, checks: Checks) -> None:
        self._stage, self._truth, self._people, self._checks = stage, stage.truth, people, checks
        self._site = stage.sites[MAIN]

    def play(self) -> None:
        stage, truth = self._stage, self._truth
        wait_until(lambda: all(program.finished for program in self._people.programs), HEALING_S, 0.1)
        stage.tell("the story ends; the network is mended, and the name is kept current")
        stage.mend()
        for machine in stage.nodes.values():
            machine.resume()
        truth.watch()
        founded = [key for key, cluster in truth.clusters.items() if cluster.site == MAIN and cluster.configurations]
        key = max(founded, key=lambda one: truth.clusters[one].acknowledged, default=None)
        if key is None:
            self._found()
        elif self._can_heal(key):
            self._heal(key)
        else:
            stage.counts["majorities destroyed"] += 1
            waive(stage.counts, "progress, because the story destroyed a majority")

    def _can_heal(self, key: bytes) -> bool:
        """A cluster without a model may have given way to another, and a contested directory may still be rejected."""
        truth = self._truth
        for volume in truth.usable(key):
            if truth.is_contested(volume) and not (volume.connected_since_s and volume in truth.servers()):
                truth.lose(volume)
        return truth.is_viable(key)

    def _list_running(self) -> None:
        self._site.hosts, self._site.resolves = self._stage.running(self._site), True

    def _clear(self, keep: list[Volume]) -> None:
        """Stop the site's servers that run on other volumes, except those that wait to join."""
        for machine in self._stage.running(self._site):
            if self._truth.mounted[machine] not in keep and self._truth.mounted[machine].cluster:
                self._stage.stop(machine)

    def _address(self, wanted: Machine | None = None) -> Machine | None:
        """Return a free address, if necessary at the cost of the other site or of a server without a cluster."""
        stage = self._stage
        waiting = [one for one in stage.running(self._site) if not self._truth.mounted[one].cluster]
        usable = [*stage.free(), *stage.running(stage.sites[OTHER]), *waiting]
        if wanted is None and stage.has_members(self._site):
            usable = [one for one in usable if one.node not in MEMBERS]
        machine = wanted or next(iter(usable), None)
        if machine is not None and machine.running:
            stage.stop(machine)
        return machine

    # --- a cluster that was never founded

    def _found(self) -> None:
        stage, site = self._stage, self._site
        if stage.has_members(site):
            return
        for machine in stage.running(site):
            if self._truth.mounted[machine].site != MAIN or self._is_in_other_cluster(self._truth.mounted[machine]):
                stage.stop(machine)
        while len(stage.running(site)) < REPLICAS_MIN and (free := self._address()):
            stage.start(site, free)
        self._list_running()
        if error := self._people.found(site, FOUNDING_S):
            raise Violated(f"progress: cluster init cannot be repeated: {error}")
        self._work()
        stage.counts["foundings repeated"] += 1

    def _is_in_other_cluster(self, volume: Volume) -> bool:
        return volume.cluster in self._truth.clusters and self._truth.clusters[volume.cluster].site != MAIN

    # --- a cluster that has a majority

    def _heal(self, key: bytes) -> None:
        stage, truth, site = self._stage, self._truth, self._site
        volumes = truth.usable(key)
        self._clear(keep=volumes)
        for machine in stage.running(stage.sites[OTHER]):
            if truth.mounted[machine].cluster == key:  # It has the wrong site's flags.
                stage.stop(machine)
        for volume in truth.servers():
            if volume.number and volume.home and volume.home.node != volume.number:
                stage.stop(volume.home)  # Its peers may know only the address in their `--members`.
        for volume in sorted(volumes, key=lambda one: not one.number):
            if volume.replicas and volume not in truth.servers():
                if (free := self._address(stage.nodes.get(volume.number))) is None:
                    return
                stage.start(site, free, volume)
        for _ in range(HEALING_S // HEAL_AFTER_S):
            self._supply(key)
            if wait_until(lambda: not self._shortfall(key), HEAL_AFTER_S, 0.2):
                self._work()
                stage.counts["clusters healed"] += 1
                return
        if self._can_heal(key):
            raise Violated(f"progress: {self._shortfall(key)}; health: {self._checks.health(key).problems}")

    def _supply(self, key: bytes) -> None:
        """Start new machines until one per replica is there to stay, as an autoscaling group does.

        If the addresses are too few for five, an operator returns to three replicas.
        """
        stage, truth = self._stage, self._truth
        records = truth.clusters[key].placement.nodes.values()
        going = {node.node_uuid for node in records if node.state is not NodeState.ACTIVE}
        for machine in stage.running(self._site):
            if truth.mounted[machine].cluster not in (b"", key):
                stage.stop(machine)
        staying = [
            one for one in stage.running(self._site) if one.server is None or truth.mounted[one].uuid not in going
        ]
        replicas = truth.clusters[key].placement.replica_count
        for _ in range(replicas - len(staying)):
            if (free := self._address()) is not None:
                stage.start(self._site, free)
                staying.append(free)
        self._list_running()
        if len(set(staying)) < replicas > REPLICAS_MIN:
            self._people.set_replicas(self._site, REPLICAS_MIN)

    def _shortfall(self, key: bytes) -> str:
        placement = self._truth.clusters[key].placement
        if any(node.state is NodeState.NO_LEADERS for node in placement.nodes.values()):
            # Healing leaves a node in maintenance alone, so only a majority can be expected.
            return (
                "" if all(self._checks.leader(key, group) for group in self._stage.groups) else "a group has no leader"
            )
        return self._checks.shortfall(key) or ("a replica is still moving" if placement.moves else "")

    def _work(self) -> None:
        # A lease of an earlier worker may still run, and a second cluster that is just being founded must first yield.
        for _ in range(2 * HEAL_AFTER_S):
            if not (error := self._people.visit(self._site)):
                return
            sleep(1)
        raise Violated(f"progress: a worker fails: {error}")
