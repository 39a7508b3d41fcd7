"""A simulated operator that moves replicas, drains and replaces nodes, and transfers leadership during training.

Each request is an ordinary RPC to the leader of the metadata group (group 0), and is retried until it gets a response.
A rejection is final, and a rejected request changes nothing.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from hashlib import sha256

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.simulation.loop import VirtualLoop, virtual_loop
from paramserver.consensus.simulation.profile import between
from paramserver.consensus.simulation.schedule import stream
from paramserver.lab.simulation import replica_counts
from paramserver.lab.simulation.calls import Caller, address_of, node_of
from paramserver.lab.simulation.interface import System
from paramserver.lab.simulation.node import founders
from paramserver.v1 import paramserver_pb2 as pb

PAUSE_MS = (20, 400)
"""The delay between a response and the next request."""
AGAIN_S = 0.1
REPLICAS_SHARE = 0.15
"""The share of the requests that change the number of replicas, if it varies."""
CALL_TIMEOUT_S = 2.0


class SimulatedOperator:
    """Sends random requests about these nodes and groups. It first admits the last of `nodes`."""

    def __init__(
        self, system: System, nodes: Sequence[NodeId], groups: Sequence[GroupId], *, varies_replicas: bool = False
    ) -> None:
        self._varies_replicas = varies_replicas
        self._replicas = replica_counts.THREE
        self._system = system
        self._nodes = list(nodes)
        self._groups = list(groups)
        self._random = stream(system.cluster.seed, "operator")
        self._secret = self._random.randbytes(32)
        self._session = 0
        self._sequence = 0
        self._asking = 0
        self._replaces = 1
        """The number of node replacements that the operator may still request."""
        self._over = False
        scheduler = system.cluster.scheduler

        def later(delay_us: int, action: Callable[[], None]) -> None:
            scheduler.after(delay_us, action)

        self._loop: VirtualLoop = virtual_loop(later, lambda: scheduler.now_us)
        self._caller = Caller(
            system.cluster, "operator", self._random, later=later, service=system.service, keep=system.line
        )

    def start(self) -> None:
        with self._loop.running():
            self._loop.create_task(self._run(), name="operator")

    def settle(self) -> None:
        """Stop sending new requests."""
        self._over = True

    @property
    def idle(self) -> bool:
        """Whether no request is in flight."""
        return not self._asking

    def close(self) -> None:
        self._over = True
        self._loop.close()

    # --- requests ---

    async def admit_nodes(self) -> None:
        """Add each node that is not a founder to the cluster, as `paramserver node add` does."""
        members = founders(self._system.cluster.groups)
        for node in self._nodes:
            if node not in members:
                await self._admit(node)

    async def _admit(self, node: NodeId) -> None:
        while not self._over:
            self._asking = 1
            response = await self._ask("add", pb.ReshapeRequest(add=pb.AddNode(node=node, address=address_of(node))))
            self._asking = 0
            if response is not None:
                return
            await asyncio.sleep(AGAIN_S)

    async def _run(self) -> None:
        await self.admit_nodes()
        is_first = True
        while not self._over:
            await asyncio.sleep(between(self._random, PAUSE_MS) / 1_000_000 * 1000)
            if self._over:
                return
            self._asking = 1
            if self._varies_replicas and (is_first or self._random.random() < REPLICAS_SHARE):
                await self._change_replicas()
            else:
                await self._ask(*self._draw(self._random))
            self._asking, is_first = 0, False

    async def _change_replicas(self) -> None:
        wanted = replica_counts.other(self._replicas)
        if await self._ask("set replicas", pb.ReshapeRequest(set_replicas=pb.SetReplicas(replicas=wanted))) is not None:
            self._replicas = wanted
            self._system.cluster.counts[replica_counts.change_to(wanted)] += 1

    def _draw(self, source: random.Random) -> tuple[str, pb.ReshapeRequest]:
        """Return a random request and the name of its kind. Some requests are deliberately impossible."""
        *first, spare = self._nodes
        group, node = source.choice(self._groups), source.choice(self._nodes)
        other = spare if source.random() < 0.6 else source.choice(self._nodes)
        kinds = ["transfer", "move", "move", "move", "move", "drain", "leaders", "undo", "undo", "cancel"]
        kind = source.choice([*kinds, *["replace"] * self._replaces])
        if kind in ("move", "replace"):
            node = source.choice([one for one in (*first, *first, spare) if one != other])
        match kind:
            case "transfer":
                request = pb.ReshapeRequest(transfer=pb.TransferTo(group=group, to_node=node))
            case "move":
                request = pb.ReshapeRequest(move=pb.MoveReplica(group=group, from_node=node, to_node=other))
            case "drain":
                request = pb.ReshapeRequest(drain=pb.DrainNode(node=node))
            case "leaders":
                request = pb.ReshapeRequest(drain=pb.DrainNode(node=node, leaders_only=True))
            case "undo":
                request = pb.ReshapeRequest(drain=pb.DrainNode(node=node, undo=True))
            case "replace":
                request = pb.ReshapeRequest(replace=pb.ReplaceNode(node=node, by=other))
            case _:
                request = pb.ReshapeRequest(cancel=pb.CancelMove(group=group))
        return kind, request

    async def _ask(self, kind: str, request: pb.ReshapeRequest) -> pb.ReshapeResponse | None:
        trace, counts = self._system.cluster.trace, self._system.cluster.counts
        trace.add("operator", f"wants {str(request).split()}")
        self._sequence += 1
        try:
            if not self._session:
                opening = pb.OpenSessionRequest(
                    client=self._secret[:16], secret_digest=sha256(self._secret).digest(), name="operator"
                )
                answer = await self._leader("Catalogue/OpenSession", opening.SerializeToString())
                self._session = pb.OpenSessionResponse.FromString(answer).session
            request.session, request.sequence, request.secret = self._session, self._sequence, self._secret
            done = pb.ReshapeResponse.FromString(await self._leader("Admin/Reshape", request.SerializeToString()))
        except Refusal as refusal:
            trace.add("operator", f"is refused: {refusal.message}")
            counts[f"wish to {kind} refused"] += 1
            return None
        if kind == "replace":
            self._replaces -= 1
        trace.add("operator", f"is answered: {'; '.join(done.steps)}")
        counts[f"wish to {kind} granted"] += 1
        return done

    async def _leader(self, method: str, request: bytes) -> bytes:
        """Call the metadata group's leader, with retries. Raises `Refusal` on a final error or at shutdown."""
        node = self._random.choice(self._nodes)
        while True:
            try:
                return await self._caller.unary(node, method, request, CALL_TIMEOUT_S)
            except Refusal as refusal:
                retry = refusal.retryable or refusal.code in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED")
                if not retry or self._over:
                    raise
                there = refusal.reason is Reason.NOT_LEADER and refusal.leader_address
                node = node_of(refusal.leader_address) if there else self._random.choice(self._nodes)
                await asyncio.sleep(AGAIN_S)
