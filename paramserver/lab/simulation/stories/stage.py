"""The machines, volumes and DNS names of a story. A machine has a fixed address, and any volume can start on it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.simulation.case import Case
from paramserver.lab.simulation.calls import address_of
from paramserver.lab.simulation.server import Process, Server
from paramserver.lab.simulation.stories.events import ADDRESSES, MAIN, OTHER, Story
from paramserver.lab.simulation.stories.truth import Truth, Volume
from paramserver.lab.simulation.unattended.machines import Machine
from paramserver.lab.simulation.unattended.pool import Pool
from paramserver.lab.simulation.unattended.programs import SECOND_US
from paramserver.lab.simulation.unattended.scenario import HEAL_AFTER_S, SEGMENT_BYTES
from paramserver.lab.simulation.unattended.world import DATA_DIRECTORY
from paramserver.server.config import NodeConfig

MEMBERS = {number: address_of(number) for number in (1, 2, 3)}
LEASE_MS = 1000
RESTARTS, RESTART_S = 3, 0.3
"""How often and how soon a supervisor restarts a server that has exited."""


@dataclass(eq=False)
class Site:
    """`hosts` lists the machines under the site's DNS name, in the order of the name server's response."""

    name: str
    cluster_name: str
    hosts: list[Machine] = field(default_factory=list)
    resolves: bool = True
    founders: list[Machine] = field(default_factory=list)
    """The machines on which the site's first servers started."""

    @property
    def address(self) -> str:
        return f"{self.name}.test:7000"


class Stage(Pool):
    def __init__(self, case: Case, story: Story) -> None:
        super().__init__(case)
        self.story = story
        self.sites = {name: Site(name, name * story.has_names) for name in (MAIN, OTHER)}
        self.truth = Truth(self)
        self.script: list[str] = []
        """What has happened, for a person to read."""
        self.upsets = 0
        """The number of events so far that may disturb a drain."""
        self.cuts: list[tuple[NodeId, NodeId]] = []
        self._flags = NodeConfig(
            data_dir=DATA_DIRECTORY,
            groups=case.groups,
            protocol=case.options.runtime.protocol,
            heal_after=HEAL_AFTER_S,
            lease_ms=LEASE_MS,
            segment_bytes=SEGMENT_BYTES,
        )
        self._site_of: dict[Machine, Site] = {}
        self._restarts: dict[Machine, int] = {}
        for number in range(1, ADDRESSES + 1):
            self.nodes[number] = machine = Machine(self, number, self._flags)
            self.network.join(machine)

    def tell(self, line: str) -> None:
        self.script.append(f"{self.now_s:6.2f} s  {line}")
        self.trace.add("story", line)

    # --- what there is

    def running(self, site: Site) -> list[Machine]:
        return [machine for machine in self.nodes.values() if machine.running and self._site_of[machine] is site]

    def free(self) -> list[Machine]:
        return [machine for machine in self.nodes.values() if not machine.running]

    def idle_volumes(self, site: Site) -> list[Volume]:
        used = [self.truth.mounted[machine] for machine in self.nodes.values() if machine.running]
        return [one for one in self.truth.volumes if one.site == site.name and one not in used and not one.is_lost]

    def has_members(self, site: Site) -> bool:
        return self.story.has_members and site.name == MAIN

    def is_calm(self) -> bool:
        return not self.cuts and not any(machine.paused for machine in self.nodes.values())

    def records(self, name: str) -> list[str]:
        sites = (site for site in self.sites.values() if site.address == name and site.resolves)
        return [address_of(machine.node) for site in sites for machine in site.hosts]

    # --- changes

    def start(self, site: Site, machine: Machine, volume: Volume | None = None, *, listed: bool = True) -> None:
        """Start a server with the site's flags, on an empty volume unless one is given."""
        if volume is None:
            machine.mount()
            is_member = self.has_members(site) and machine.node in MEMBERS
            volume = self.truth.add_volume(site.name, machine.filesystem, machine.node * is_member)
        machine.mount(volume.filesystem)
        flags = replace(self._flags, machine=volume.name, cluster_name=site.cluster_name)
        if volume.number and self.has_members(site):
            machine.config = replace(
                flags, node=volume.number, members={**MEMBERS, volume.number: address_of(machine.node)}
            )
        else:
            machine.config = replace(flags, join_cluster=(site.address,), listen=address_of(machine.node))
        if listed and machine not in site.hosts:
            site.hosts.append(machine)
        self._site_of[machine], self._restarts[machine] = site, RESTARTS * self.story.is_supervised
        self.truth.mounted[machine], volume.home = volume, machine
        self.tell(f"{site.name}: {volume.name} starts at address {machine.node}" + ", unlisted" * (not listed))
        machine.start()

    def stop(self, machine: Machine, *, vanishes: bool = False, unlisted: bool = True) -> Volume:
        site, volume = self._site_of[machine], self.truth.mounted[machine]
        how = "loses power" if vanishes else "is killed"
        self.tell(f"{site.name}: {volume.name} at address {machine.node} {how}" + ", and stays listed" * (not unlisted))
        self.truth.watch()
        self.truth.exposed_clones -= {clone for clone in self.truth.exposed_clones if clone.original is volume}
        (machine.cut_power if vanishes else machine.kill)("the story")
        if unlisted and machine in site.hosts:
            site.hosts.remove(machine)
        return volume

    def cut(self, links: Iterable[tuple[NodeId, NodeId]]) -> None:
        self.cuts += (new := list(links))
        self.network.cut(new)

    def mend(self) -> None:
        self.network.heal(self.cuts)
        self.cuts = []

    # --- what the servers do

    def started(self, machine: Machine, process: Process) -> None:
        super().started(machine, process)
        self.truth.started(machine)

    def exits(self, machine: Machine, error: Exception) -> None:
        volume, life = self.truth.mounted[machine], machine.life + 1
        self.tell(f"({volume.name} exits: {str(error)[:110]})")
        self.truth.exits(machine, str(error))

        def restart() -> None:
            in_use = any(one.running and self.truth.mounted[one] is volume for one in self.nodes.values())
            if machine.life == life and not machine.running and not in_use and not volume.is_lost:
                machine.start()

        if self._restarts[machine]:
            self._restarts[machine] -= 1
            self.scheduler.after(round(RESTART_S * SECOND_US), restart)

    def sets_aside(self, machine: Machine) -> None:
        super().sets_aside(machine)
        self.tell(f"({self.truth.mounted[machine].name} sets its directory aside)")
        self.truth.sets_aside(machine)

    def leading(self, server: Server, group: GroupId, term: int) -> None:
        self.truth.leading(server, group, term)
