"""Situations in which a simulated cluster must not heal."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from paramserver.consensus.core.interface import Configuration, GroupId, NodeId
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.report import Report
from paramserver.lab.simulation.server import SimulatedServer
from paramserver.lab.simulation.unattended.servers import WipeableServer
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.v1 import paramserver_pb2 as pb
from tests.simulation.wiping import ScriptedLoad

HEAL_AFTER_S = 0.8
RESTRAINTS = ("partition", "broken link", "maintenance", "operator's move", "older release")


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


def run_restrained_seed(seed: int) -> Report:
    return Restrained(seed).run()
