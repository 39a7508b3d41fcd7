"""Carries out the events that happen to servers. Each fault ends on its own after a while."""

from __future__ import annotations

import copy
import random
from collections.abc import Callable
from functools import partial

from paramserver.consensus.core.interface import GroupId
from paramserver.consensus.storage.memory import MemoryFileSystem
from paramserver.lab.simulation.online.stage import FOUNDERS, Stage
from paramserver.lab.simulation.unattended.machines import Machine
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.observe.health import OK

DURATIONS_S = (0.1, 0.6, 1.5, 1.5, 2.5, 4)
"""The longest fault exceeds the delay after which healing replaces a server."""
RECOVERY_S = 1.5
"""How long a server still counts as impaired after its fault."""


class Servers:
    def __init__(self, stage: Stage) -> None:
        self._stage, self._world, self._fleet = stage, stage.world, stage.fleet
        self._faults: list[tuple[Machine, float]] = []
        """The machine and the end of each fault."""
        self.last_began_s = 0.0
        """When the newest fault began."""
        self._lost_data: Machine | None = None
        """The server that has lost data last. It counts as impaired, because later faults can stop its recovery."""

    def are_calm(self) -> bool:
        return all(end_s < self._stage.now_s for _, end_s in self._faults)

    def had_one_fault_at_most(self, since_s: float) -> bool:
        """Return whether at most one replica of each group has been impaired since that time."""
        impaired = {machine for machine, end_s in self._faults if end_s + RECOVERY_S > since_s}
        if self._lost_data is not None:
            impaired.add(self._lost_data)
        return len(impaired) <= (1 if len(self._world.nodes) >= FOUNDERS else 0)

    def are_sound(self) -> bool:
        return all(self.was_sound(machine, self._stage.now_s) for machine in self._world.nodes.values())

    def was_sound(self, machine: Machine, since_s: float) -> bool:
        ends_s = (end_s for one, end_s in self._faults if one is machine)
        return machine is not self._lost_data and all(end_s + RECOVERY_S < since_s for end_s in ends_s)

    def _victim(self, source: random.Random) -> Machine | None:
        """Choose a server without a fault. Half of the time, it is the leader of a data group."""
        now_s = self._stage.now_s
        busy = {machine for machine, end_s in self._faults if end_s >= now_s}
        sound = [machine for machine in self._world.nodes.values() if machine.running and machine not in busy]
        leader = self._world.leader(source.choice(self._world.groups[1:]))
        leading = [machine for machine in sound if machine.server is leader]
        candidates = leading if leading and source.random() < 0.5 else sound
        return source.choice(candidates) if candidates else None

    def _impair(self, machine: Machine, what: str, seconds: float, repair: Callable[[], None]) -> None:
        stage = self._stage
        stage.tell(f"server {machine.node} {what} for {seconds:g} s")
        self._faults.append((machine, stage.now_s + seconds))
        self.last_began_s = stage.now_s

        def end() -> None:
            stage.stirred_s = stage.now_s
            repair()

        stage.after(seconds, end)

    def isolate(self, machine: Machine, seconds: float) -> None:
        """Cut a server's links to the other servers. The clients still reach it."""
        network, others = self._world.network, [node for node in self._world.nodes if node != machine.node]
        links = [link for node in others for link in ((machine.node, node), (node, machine.node))]
        self._impair(machine, "is cut off from its peers", seconds, lambda: network.heal(links))
        network.cut(links)

    def _may_lose_data(self, machine: Machine) -> bool:
        """Allow one server to lose data. Allow the next only after the cluster has restored all its replicas."""
        if len(self._world.nodes) < FOUNDERS:
            return False
        if self._lost_data is not None and (not self.are_calm() or self._fleet.health().level != OK):
            return False
        self._lost_data = machine
        return True

    # --- events

    def kill(self, source: random.Random) -> None:
        if machine := self._victim(source):
            self._impair(machine, "is killed, and stays down", source.choice(DURATIONS_S), machine.start)
            machine.kill("the story")

    def cut_power(self, source: random.Random) -> None:
        machine = self._victim(source)
        if machine and (not self._stage.story.is_replicated or self._may_lose_data(machine)):
            self._impair(machine, "loses power", source.choice((0.05, 0.05, 0.6, 1.5)), machine.start)
            machine.cut_power("the story")
            if source.random() < 0.3:  # Clients then meet the server before it has recovered what it lost.
                self.isolate(machine, source.choice(DURATIONS_S))
            if self._stage.story.is_replicated:
                self._stage.reach("log tails lost")

    def wipe_disk(self, source: random.Random) -> None:
        machine = self._victim(source)
        if machine and self._may_lose_data(machine):
            self._impair(machine, "loses its disk, and stays down", source.choice((0.05, 0.6)), machine.start)
            machine.kill("the story")
            machine.mount()
            self._faults.append((machine, self._stage.now_s + DURATIONS_S[-1]))
            self._stage.reach("disks wiped")

    def freeze(self, source: random.Random) -> None:
        if machine := self._victim(source):
            self._impair(machine, "freezes", source.choice(DURATIONS_S), machine.resume)
            machine.pause()

    def cut_off(self, source: random.Random, seconds: float | None = None) -> None:
        if machine := self._victim(source):
            self.isolate(machine, seconds or source.choice(DURATIONS_S))

    def separate_leaders(self, group: GroupId, seconds: float) -> None:
        """Cut the link from the metadata group's leader to this group's. Both groups keep their quorums."""
        leaders = self._world.leader(CATALOGUE_GROUP), self._world.leader(group)
        machines = [one for one in self._world.nodes.values() if one.server is not None and one.server in leaders]
        if len(machines) == 2:
            one, other = machines
            links = [(one.node, other.node), (other.node, one.node)]
            heal = partial(self._world.network.heal, links)
            self._impair(one, f"cannot reach server {other.node}", seconds, heal)
            self._faults.append((other, self._stage.now_s + seconds))
            self._world.network.cut(links)

    def copy_directory(self, machine: Machine) -> MemoryFileSystem:
        """Stop the server briefly, and return a copy of its disk."""
        self._impair(machine, "stops for a copy of its directory", 0.05, machine.start)
        machine.kill("the story")
        return copy.deepcopy(machine.filesystem)

    def run_on_copy(self, machine: Machine, older: MemoryFileSystem, seconds: float) -> None:
        """Run the server on the copy, out of reach of the peers that would reject it. Then return its own disk."""
        machine.kill("the story")
        current = machine.mount(older)

        def restore() -> None:
            machine.kill("the story")
            machine.mount(current)
            machine.start()

        self._impair(machine, "runs on the older copy", seconds, restore)
        self.isolate(machine, seconds)
        machine.start()

    def restart_all(self, source: random.Random) -> None:
        for machine in self._world.nodes.values():
            if machine.running:
                self._impair(machine, "is killed with all others", source.choice((0.05, 0.2, 0.6)), machine.start)
                machine.kill("the story")

    def kill_all_but_one(self, source: random.Random, seconds: float) -> Machine | None:
        """Spare a server that has a replica of every group, and return it."""
        world = self._world
        complete = [machine for machine in world.nodes.values() if len(machine.handles) == len(world.groups)]
        if not complete:
            return None
        survivor = source.choice(complete)
        for machine in world.nodes.values():
            if machine.running and machine is not survivor:
                self._impair(machine, "is killed with the majority", seconds, machine.start)
                machine.kill("the story")
        return survivor

    def snapshot(self, _source: random.Random) -> None:
        """Compact the logs, so that a replica that lags needs a snapshot."""
        self._stage.tell("the servers take snapshots")
        for machine in self._world.nodes.values():
            if machine.running:
                machine.later(0, "", machine.want_snapshots)
