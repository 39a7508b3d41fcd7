"""Simulated clusters that heal without an operator, and situations in which they must not heal."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from paramserver.consensus.core.interface import Configuration, GroupId, NodeId
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.report import Report
from paramserver.lab.simulation.server import SimulatedServer
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.catalogue.state import NodeState
from paramserver.v1 import paramserver_pb2 as pb
from tests.simulation.wiping import ScriptedLoad, WipeableServer

HEAL_AFTER_S = 0.8
EVENTS = ("dies", "is wiped", "is wiped twice", "dies during its rebuild", "returns", "returns empty")
RESTRAINTS = ("partition", "broken link", "maintenance", "operator's move", "older release")


class Unattended(ScriptedLoad):
    """Servers die, are wiped and return. After each event, full redundancy must return if three servers run."""

    heal_after_s = HEAL_AFTER_S

    def __init__(self, seed: int, events: int) -> None:
        nodes, founders = ((5, 5), (4, 3), (4, 4), (3, 3), (5, 3))[seed % 5]
        super().__init__(seed, nodes=nodes, founders=founders, groups=2)
        self._events = events
        self._dead: list[NodeId] = []

    async def script(self) -> None:
        for _ in range(self._events):
            await self._disturb()
            if len(self.nodes) - len(self._dead) >= 3:
                await self.until(self._is_redundant, "healing", within_s=30)
            else:
                await self.until(lambda: "no other node can take" in self.reported(), "the reason for waiting")
            await self.train()
            if any(node.state is not NodeState.ACTIVE for node in self.placement.nodes.values()):
                raise Violated(f"healing changed the state of a node: {self.placement.nodes}")
        for node in self._dead:
            self.cluster.nodes[node].start()
        self._dead = []
        await self.until(lambda: self._is_redundant() and not self._strays(), "the return of all nodes", within_s=30)

    async def _disturb(self) -> None:
        running = [node for node in self.nodes if node not in self._dead]
        possible = (EVENTS[:4] if len(running) >= 3 else ()) + (EVENTS[4:] if self._dead else ())
        event = self.random.choice(possible)
        self.cluster.counts[f"script: a server {event}"] += 1
        if event.startswith("returns"):
            node = self._dead.pop(self.random.randrange(len(self._dead)))
            self.wipe(node) if event == "returns empty" else self.cluster.nodes[node].start()
            return
        node = self.random.choice([node for node in running if self.cluster.nodes[node].handles])
        if event != "dies":
            self.wipe(node)
        if event in ("is wiped twice", "dies during its rebuild"):
            await self.until(lambda: self.cluster.nodes[node].handles, "the start of the rebuild", 30, poll_s=0.01)
            await asyncio.sleep(self.random.uniform(0, 0.2))
        if event == "is wiped twice":
            self.wipe(node)
        elif event != "is wiped":
            self.cluster.nodes[node].kill("the script kills it")
            self._dead.append(node)

    def _is_redundant(self) -> bool:
        """Return whether all running nodes are admitted, and every group survives the loss of any of them."""
        placement = self.placement
        admitted = all(
            node in placement.nodes and placement.nodes[node].node_uuid == self.data_directories[node].uuid
            for node in self.nodes
            if node not in self._dead
        )
        return admitted and not placement.moves and all(map(self._survives_a_loss, self.cluster.roster.groups))

    def _survives_a_loss(self, group: GroupId) -> bool:
        if self.is_complete(group):
            return len(self.live_voters(group)) >= 3
        # Five servers have no spare for the metadata group, which survives a further loss anyway.
        return group == CATALOGUE_GROUP and len(self.live_voters(group)) == 4 and len(self._dead) == 1

    def _strays(self) -> list[tuple[NodeId, GroupId]]:
        hosts = self.cluster.nodes.values()
        return [(one.node, group) for one in hosts for group in one.handles if one.node not in self.live_voters(group)]


class OlderServer(WipeableServer):
    """Reports no verdict while it is listed as older, as a server before 0.9.0 does."""

    def __init__(self, system: Restrained, node: NodeId, layout: Mapping[GroupId, Configuration]) -> None:
        super().__init__(system, node, layout)

        def pace() -> pb.NodePace:
            report = self._usage.now()
            if node in system.older:
                report.ClearField("verdict")
            return report

        admin: Any = self._parts.admin
        admin._sources = replace(admin._sources, pace=pace)


class Restrained(ScriptedLoad):
    """A node is absent for several times the delay, but healing must wait and report why. Afterwards it must heal."""

    server_type: type[SimulatedServer] = OlderServer
    heal_after_s = HEAL_AFTER_S

    def __init__(self, seed: int) -> None:
        self._restraint = RESTRAINTS[seed % len(RESTRAINTS)]
        super().__init__(seed, nodes=5, founders=3, groups=2)
        self.older: set[NodeId] = set()
        self._requested_moves = 0

    async def script(self) -> None:
        self.cluster.counts[f"script: {self._restraint}"] += 1
        leader = self.cluster.leader_of(CATALOGUE_GROUP)
        victim = self.random.choice([node for node in (1, 2, 3) if node != leader])
        assert leader is not None
        await getattr(self, "_" + self._restraint.replace(" ", "_").replace("'", ""))(leader, victim)
        await self.until(lambda: all(map(self.is_complete, self.cluster.roster.groups)), "healing")
        await self.until(lambda: not self.placement.moves, "the end of the moves")

    async def _waits_because(self, reason: str) -> None:
        await self.until(lambda: reason in self.reported(), f"reporting {reason!r}")
        await asyncio.sleep(2 * HEAL_AFTER_S)
        self._check_no_repair()

    def _check_no_repair(self) -> None:
        if self.placement.next_move - 1 != self._requested_moves:
            raise Violated(f"healing acted despite the {self._restraint}")

    async def _request(self, **kind: Any) -> None:
        if await self.operator._ask(self._restraint, pb.ReshapeRequest(**kind)) is None:
            raise Violated(f"the request {kind} was rejected")
        self._requested_moves += "move" in kind

    def _lose(self, node: NodeId) -> None:
        self.wipe(node) if self.random.random() < 0.5 else self.cluster.nodes[node].kill("the script kills it")

    async def _partition(self, leader: NodeId, victim: NodeId) -> None:
        """Two nodes that share no group are cut off. One of them returns a little later than the other."""
        await self._request(move=pb.MoveReplica(group=1, from_node=victim, to_node=4))
        await self.until(lambda: not self.placement.moves, "the move")
        network, links = self.cluster.network, {}
        for node in (victim, 4):
            links[node] = [link for peer in self.nodes if peer != node for link in ((node, peer), (peer, node))]
            network.cut(links[node])
        await self._waits_because("silent together")
        network.heal(links[4])
        await asyncio.sleep(HEAL_AFTER_S / 4)
        network.heal(links[victim])
        await asyncio.sleep(2 * HEAL_AFTER_S)
        self._check_no_repair()

    async def _broken_link(self, leader: NodeId, victim: NodeId) -> None:
        """Only the metadata group's leader loses the node."""
        (other,) = {1, 2, 3} - {leader, victim}
        await self._request(transfer=pb.TransferTo(group=1, to_node=other))
        links = [(leader, victim), (victim, leader)]
        self.cluster.network.cut(links)
        await self._waits_because("still reaches it")
        self.cluster.network.heal(links)

    async def _maintenance(self, leader: NodeId, victim: NodeId) -> None:
        await self._request(drain=pb.DrainNode(node=victim, leaders_only=True))
        self._lose(victim)
        await self._waits_because("maintenance")
        await self._request(drain=pb.DrainNode(node=victim, undo=True))

    async def _operators_move(self, leader: NodeId, victim: NodeId) -> None:
        """The move cannot finish, because the group's leader does not reach the target."""
        (other,) = {1, 2, 3} - {leader, victim}
        await self._request(transfer=pb.TransferTo(group=1, to_node=other))
        links = [(other, 4), (4, other)]
        self.cluster.network.cut(links)
        await self._request(move=pb.MoveReplica(group=1, from_node=victim, to_node=4))
        self._lose(victim)
        await self._waits_because("operator's move")
        self.cluster.network.heal(links)

    async def _older_release(self, leader: NodeId, victim: NodeId) -> None:
        self.older = {self.random.choice([node for node in self.nodes if node not in (leader, victim)])}
        self._lose(victim)
        await self._waits_because("older release")
        self.older = set()


def run_unattended_seed(seed: int, events: int = 4) -> Report:
    return Unattended(seed, events).run()


def run_restrained_seed(seed: int) -> Report:
    return Restrained(seed).run()
