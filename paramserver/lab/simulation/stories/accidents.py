"""Carries out the events that happen to processes, volumes, the network, names and clocks."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import TypeVar

from paramserver.lab.simulation.server import Server
from paramserver.lab.simulation.stories.events import Event, Who
from paramserver.lab.simulation.stories.stage import MEMBERS, Stage
from paramserver.lab.simulation.stories.truth import Volume
from paramserver.lab.simulation.unattended.machines import Machine
from paramserver.lab.simulation.unattended.programs import SECOND_US

T = TypeVar("T")
DAY_S = 24 * 3600
PAUSES_S = (0.3, 1, 2, 5)
ABORTED_STARTS = (0, 0, 1, 2)


class Scene:
    """One event on a stage. It does nothing if the stage offers nothing to which it applies."""

    def __init__(self, stage: Stage, event: Event) -> None:
        self.stage, self.truth, self.site = stage, stage.truth, stage.sites[event.site]
        self.random = random.Random(event.salt)
        self._who = event.who

    def some(self, items: Sequence[T]) -> list[T]:
        count = {Who.ALL: len(items), Who.FOUNDERS: len(MEMBERS)}.get(self._who, self._who.value)
        return self.random.sample(items, min(count, len(items)))

    def victims(self) -> list[Machine]:
        running = self.stage.running(self.site)
        return self.some([one for one in running if self._who is not Who.FOUNDERS or one in self.site.founders])

    def often(self) -> bool:
        return self.random.random() < 0.75


class Accidents(Scene):
    # --- processes

    def start_empty(self) -> None:
        """Start new machines. A site's own founders' addresses come first if the event is about them."""
        stage, site = self.stage, self.site
        free = self._free()
        if stage.has_members(site) and not site.founders:
            site.founders = [stage.nodes[number] for number in MEMBERS]
            machines = [one for one in free if one in site.founders]
        elif self._who is Who.FOUNDERS:
            machines = [one for one in free if one in site.founders]
        else:
            machines = self.some(free)[: len(MEMBERS)]
            site.founders = site.founders or machines
        # With `--members`, the workers often have only the founders' addresses.
        listed = not stage.has_members(site) or self.random.random() < 0.5
        for machine in machines:
            stage.start(site, machine, listed=listed or machine in site.founders)

    def _free(self) -> list[Machine]:
        """Until the site with `--members` has started, the other one leaves its addresses alone."""
        waits = any(self.stage.has_members(site) and not site.founders for site in self.stage.sites.values())
        is_other = not self.stage.has_members(self.site)
        return [one for one in self.stage.free() if not (waits and is_other and one.node in MEMBERS)]

    def stop(self) -> list[Volume]:
        vanishes, unlisted = self.random.random() < 0.3, self.often()
        return [self.stage.stop(machine, vanishes=vanishes, unlisted=unlisted) for machine in self.victims()]

    def restart(self) -> None:
        self._start(self.stop())

    def come_back(self) -> None:
        self._start(self.some([one for one in self.stage.idle_volumes(self.site) if one.original is None]))

    def replace(self) -> None:
        """Stop servers, and start as many again. One of them has an empty volume, and addresses may be swapped."""
        if not (volumes := self.stop()):
            return
        homes = [volume.home for volume in volumes if volume.home is not None]
        if self.random.random() < 0.5:
            self.truth.lose(volumes[0])
            self.stage.tell(f"{volumes[0].name} is lost")
        self.stage.start(self.site, self.random.choice(homes if self.often() else self.stage.free()))
        self._start(volumes[1:], among=homes)

    def _start(self, volumes: Sequence[Volume], among: Sequence[Machine] = ()) -> None:
        # A server with `--members` has no name to ask, so only one of them may move at a time.
        has_members = any(volume.number for volume in volumes)
        moves = self.random.random() < (0.2 * (len(volumes) == 1) if has_members else 0.5)
        listed = self.random.random() < 0.9
        for volume in volumes:
            free = [one for one in among if not one.running] or self._free()
            if volume.number:  # `--members` cannot give two founders one address.
                free = [one for one in free if one.node == volume.number or one.node not in MEMBERS]
            if volume.home in free and volume.home is not None and not moves:
                self.stage.start(self.site, volume.home, volume, listed=listed)
            elif free and (moves or not volume.number):
                self.stage.start(self.site, self.random.choice(free), volume, listed=listed)

    def pause(self) -> None:
        seconds = self.random.choice(PAUSES_S)
        for machine in self.victims():
            self.stage.tell(f"the server at address {machine.node} pauses for {seconds} s")
            machine.pause()
            self.stage.scheduler.after(round(seconds * SECOND_US), machine.resume)

    # --- volumes

    def lose_volume(self) -> None:
        for volume in self.some(self.stage.idle_volumes(self.site))[:1]:
            self.stage.tell(f"{volume.name} is lost")
            self.truth.lose(volume)

    def copy(self) -> list[Volume]:
        originals = [self.truth.mounted[machine] for machine in self.victims() if machine.server]
        copies = [self.truth.copy(volume) for volume in originals if volume.original is None]
        for volume in copies:
            self.stage.tell(f"{volume.name} is made")
        return copies

    def start_copy(self) -> None:
        """Start an earlier copy or a fresh one, beside its original or in its place."""
        stage, truth = self.stage, self.truth
        earlier = [one for one in stage.idle_volumes(self.site) if one.original is not None]
        behind = [one for one in earlier if one.original and one.runs != one.original.runs]
        for volume in (self.some(behind or earlier) or self.copy())[:1]:
            servers = truth.servers(volume.cluster)
            original = volume.original if volume.original in servers else None
            if original and original.home and (volume.number or (volume.runs != original.runs and self.often())):
                stage.stop(original.home)
            elif original and stage.is_calm() and len(servers) > 1:
                server, peers = servers[original], [peer for one, peer in servers.items() if one is not original]
                # A server that joins meanwhile may meet the clone first.
                is_complete = all(truth.mounted[one].cluster for one in stage.running(self.site))
                if is_complete and all(_hears(server, peer) and _hears(peer, server) for peer in peers):
                    truth.exposed_clones.add(volume)
            for _ in range(self.random.choice(ABORTED_STARTS)):
                self._start_and_kill(volume)
            self._start([volume])

    def _start_and_kill(self, volume: Volume) -> None:
        """The directory counts a start, although no peer has seen it."""
        before = self.stage.running(self.site)
        self._start([volume])
        for machine in self.stage.running(self.site):
            if machine not in before:
                self.stage.stop(machine)

    def start_foreign(self) -> None:
        """Start a volume of the other site with this site's flags."""
        others = [site for site in self.stage.sites.values() if site is not self.site]
        idle = [one for one in self.stage.idle_volumes(others[0]) if one.original is None and not one.number]
        self._start(self.some(idle)[:1])

    # --- the network, names and clocks

    def cut_link(self) -> None:
        if len(running := self.stage.running(self.site)) > 1:
            one, other = (machine.node for machine in self.random.sample(running, 2))
            is_both = self.often()
            self.stage.tell(f"the link from address {one} to {other} breaks" + ", in both directions" * is_both)
            self.stage.cut([(one, other), (other, one)][: 1 + is_both])

    def partition(self) -> None:
        machines = self.site.founders if self._who is Who.FOUNDERS else self.victims()
        inside, everyone = sorted(machine.node for machine in machines), self.stage.nodes
        self.stage.tell(f"the addresses {inside} are cut off")
        self.stage.cut((a, b) for a in everyone for b in everyone if (a in inside) != (b in inside))

    def mend(self) -> None:
        if self.stage.cuts:
            self.stage.tell("the network is mended")
            self.stage.mend()

    def change_name(self) -> None:
        site, others = self.site, [one for one in self.stage.nodes.values() if one not in self.site.hosts]
        site.resolves = True
        match self.random.choice(("extra", "extra", "extra", "missing", "outage", "current")):
            case "extra":
                site.hosts += self.some([one for one in others if one.running] or others)[:1]
            case "missing":
                site.hosts = site.hosts[1:]
            case "outage":
                site.resolves = False
            case _:
                site.hosts = self.stage.running(site)
        self.random.shuffle(site.hosts)
        self.stage.tell(f"{site.address} resolves to {[one.node for one in site.hosts if site.resolves]}")

    def set_clock(self) -> None:
        days = self.random.choice((-3, -1, -1, 1))
        machines = self.site.founders if self._who is Who.FOUNDERS else self.some(list(self.stage.nodes.values()))
        self.stage.tell(f"the clocks at the addresses {sorted(one.node for one in machines)} are off by {days} days")
        for machine in machines:
            machine.clock_offset_s = days * DAY_S


def _hears(server: Server, peer: Server) -> bool:
    return peer.config.node in server.transport.connected
