"""The target of a move dies or is wiped in a chosen phase. The move must end, and a repeated request must finish."""

from __future__ import annotations

import asyncio
from itertools import product

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.report import Report
from paramserver.lab.simulation.calls import address_of
from paramserver.server.catalogue.placement.records import Move
from paramserver.v1 import paramserver_pb2 as pb
from tests.simulation.wiping import ScriptedLoad

REQUESTS = ("rebuild", "replace", "drain", "move", "rebalance")
PHASES = ("recorded", "created", "learner", "joint", "voter")
FATES = ("dies", "is wiped")
CASES = [(REQUESTS[(at + turn) % 5], *pair) for turn in range(5) for at, pair in enumerate(product(PHASES, FATES))]
"""Every combination. The first ten cover each phase with each fate."""
SPARE = 4
ATTEMPTS_MAX = 20


class LostTarget(ScriptedLoad):
    def __init__(self, seed: int) -> None:
        super().__init__(seed, nodes=4, founders=3, groups=3)
        self._kind, self._phase, self._fate = CASES[seed % len(CASES)]
        self._source = self.random.randint(1, 3)
        self._target = self._source if self._kind == "rebuild" else SPARE

    async def script(self) -> None:
        if self._kind == "rebuild":
            self.wipe(self._source)
        request = asyncio.ensure_future(self._ask(self._request()))
        await self.until(self._is_in_phase, f"reaching the phase {self._phase}", poll_s=0.001)
        self.cluster.counts[f"target {self._fate}: {self._phase}"] += 1
        if self._fate == "dies":
            self.cluster.nodes[self._target].kill("the script kills it")
        else:
            self.wipe(self._target)
        # A rebuild may be repeated at once. All other moves must end without any request.
        if self._kind != "rebuild" or self._fate == "dies":
            await self.until(lambda: not self.placement.moves, "the end of the moves")
            await self.train()
        self.cluster.nodes[self._target].start()
        await request
        await self._finish(self._rebuild(self._target))
        await self._finish(self._request())
        self._check_result()

    def _request(self) -> pb.ReshapeRequest:
        source = self._source
        return {
            "rebuild": self._rebuild(source),
            "replace": pb.ReshapeRequest(replace=pb.ReplaceNode(node=source, by=SPARE)),
            "drain": pb.ReshapeRequest(drain=pb.DrainNode(node=source)),
            "move": pb.ReshapeRequest(move=pb.MoveReplica(group=1, from_node=source, to_node=SPARE)),
            "rebalance": pb.ReshapeRequest(rebalance=pb.Rebalance()),
        }[self._kind]

    def _rebuild(self, node: NodeId) -> pb.ReshapeRequest:
        return pb.ReshapeRequest(replace=pb.ReplaceNode(node=node, by=node, address=address_of(node)))

    async def _ask(self, request: pb.ReshapeRequest) -> pb.ReshapeResponse | None:
        return await self.operator._ask(self._kind, request)

    def _is_in_phase(self) -> bool:
        return any(self._phase_of(move) == self._phase for move in self.placement.moves.values())

    def _phase_of(self, move: Move) -> str:
        roster = self.cluster.roster
        latest = roster.latest(move.group)
        if move.replica in latest.voters:
            return "joint" if latest.outgoing else "voter"
        if move.replica in latest.learners:
            return "learner"
        return "created" if roster.node_of(move.group, move.replica) else "recorded"

    async def _finish(self, request: pb.ReshapeRequest) -> None:
        """Repeat the request until it finds nothing to do. It may never be rejected while its work is incomplete."""
        for _ in range(ATTEMPTS_MAX):
            if request.HasField("move") and self._spare_votes():
                await self.until(lambda: SPARE in self.live_voters(1), "the start of the moved replica")
                return
            response = await self._ask(request)
            if response is None:
                raise Violated(f"the repeated request was rejected: {request}")
            if response.settled if request.HasField("rebalance") else not self._moves_replicas(response):
                return
            await asyncio.sleep(0.1)
            await self.until(lambda: not self.placement.moves, "the repeated request")
        raise Violated(f"the request never finished: {request}")

    def _spare_votes(self) -> bool:
        """Return whether the move is complete. The replica may still be starting, if its node has just returned."""
        roster = self.cluster.roster
        return any(roster.node_of(1, voter) == SPARE for voter in roster.latest(1).voters)

    def _moves_replicas(self, response: pb.ReshapeResponse) -> bool:
        return any(step.startswith(("group ", "recorded before")) for step in response.steps)

    def _check_result(self) -> None:
        voters = {group: self.live_voters(group) for group in self.cluster.roster.groups}
        if not all(map(self.is_complete, voters)) or any(len(nodes) != 3 for nodes in voters.values()):
            raise Violated(f"the request is done, but the running voters are {voters}")
        held = {node for nodes in voters.values() for node in nodes}
        if self._target not in held or (self._kind in ("replace", "drain") and self._source in held):
            raise Violated(f"the request is done, but the voters are {voters}")


def run_lost_target_seed(seed: int) -> Report:
    return LostTarget(seed).run()
