"""A simulated cluster that starts closed, and loses servers before, during and after its opening."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.runtime.options import ENTRY_MEMORY_BYTES
from paramserver.consensus.simulation.cluster import SimulationOptions, small_runtime_options
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.schedule import MS
from paramserver.lab.simulation.server import Server
from paramserver.net.access import Access
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.catalogue.state import ModelRecord
from paramserver.server.config import NodeConfig
from paramserver.v1 import paramserver_pb2 as pb
from tests.simulation.wiping import ScriptedLoad

FLAGGED = ((1, 2, 3), (3,), (1,), (2, 3))
"""The nodes that have `--start-closed`, by seed. Node 1 usually leads first."""
REACHED = (
    "leader killed before the closing",
    "closed by a leader without the flag",
    "closed snapshot restored",
    "leader killed during the opening",
    "worker rejected",
)
HEAL_AFTER_S = 1
ENTRIES = 24
"""A group takes a snapshot after this many entries."""


class StartsClosed(ScriptedLoad):
    """Workers try to create their model from the first moment. Every server keeps its flag throughout."""

    options = SimulationOptions(
        runtime=replace(small_runtime_options(), snapshot_entries_bytes=ENTRIES * ENTRY_MEMORY_BYTES)
    )

    def __init__(self, seed: int) -> None:
        super().__init__(seed, nodes=3, founders=3, groups=1)
        self.flagged = FLAGGED[seed % len(FLAGGED)]
        self._early_kills = seed % 3
        self._may_be_open = False

    def flags_of(self, common: NodeConfig) -> NodeConfig:
        return replace(common, start_closed=common.node in self.flagged, heal_after=HEAL_AFTER_S)

    def started(self, server: Server) -> None:
        super().started(server)
        machine: Any = server.parts.catalogue
        leader: Any = server.parts.catalogue_leader
        restore, leading = machine.restore, leader.leading

        def reported_leading(term: int) -> None:
            leading(term)
            if machine.is_new:
                self.leads_new_cluster(server.config.node)

        def counted_restore(chunks: Iterator[memoryview]) -> None:
            restore(chunks)
            self.cluster.counts["closed snapshot restored"] += machine.closed

        machine.restore, leader.leading = counted_restore, reported_leading

    def leads_new_cluster(self, node: NodeId) -> None:
        catalogue = self._servers[node].parts.catalogue
        if not self._early_kills:
            self.cluster.counts["closed by a leader without the flag"] += node not in self.flagged
            return
        self._early_kills -= 1

        def kill() -> None:
            self.cluster.counts["leader killed before the closing"] += catalogue.is_new
            self._restart(node)

        self.cluster.scheduler.after(self.random.randrange(20 * MS), kill)

    def decided(self, model: ModelRecord) -> None:
        if not self._may_be_open:
            raise Violated("a worker created its model before the cluster was opened")
        super().decided(model)

    async def _run_script(self) -> Exception | None:
        try:
            await self.script()
        except Exception as error:
            return error
        return None

    async def script(self) -> None:
        await self._check_closed()
        await self._cause_snapshots()
        for nodes in self.random.sample([self.nodes, (await self._leader(),)], 2):
            for node in nodes:
                self._restart(node)
            await self._check_closed()
        await self._open()
        await self.train()
        if self._seed % 2:
            self.wipe(wiped := self.random.choice(self.flagged))
            await self.until(lambda: self._is_rebuilt(wiped), "the rebuild")
        for node in self.nodes:
            self._restart(node)
        if (await self._list_models(Access.WORKER), await self._list_models(Access.RESTORE)) != (None, Reason.CONFLICT):
            raise Violated("the cluster did not stay open")

    async def _check_closed(self) -> None:
        if await self._list_models(Access.WORKER) is not Reason.CLOSED:
            raise Violated("a worker could read the models before the cluster was opened")
        if await self._list_models(Access.RESTORE) is not None:
            raise Violated("the closed cluster rejected its restore")
        self.cluster.counts["worker rejected"] += 1

    async def _cause_snapshots(self) -> None:
        """Lengthen the metadata group's log so that a restart recovers from a snapshot."""
        request = pb.OpenSessionRequest(client=bytes(16), secret_digest=bytes(32))
        await asyncio.gather(*(self._call("Catalogue/OpenSession", request) for _ in range(ENTRIES + 1)))
        await asyncio.sleep(0.4)

    async def _open(self) -> None:
        leader, self._may_be_open = await self._leader(), True
        opening = asyncio.ensure_future(self._call("Admin/Restore", pb.RestoreRequest(open=True)))
        await asyncio.sleep(self.random.uniform(0.02, 0.1))
        self.cluster.counts["leader killed during the opening"] += not opening.done()
        self._restart(leader)
        if await opening is not None or await self._list_models(Access.WORKER) is not None:
            raise Violated("the cluster did not open")

    def _is_rebuilt(self, node: NodeId) -> bool:
        admitted = self.placement.nodes[node].node_uuid == self._servers[node].disk.identity.uuid
        return admitted and not self.placement.moves and all(map(self.is_complete, self.cluster.roster.groups))

    def _restart(self, node: NodeId) -> None:
        host = self.cluster.nodes[node]
        if host.running:
            host.kill("the script kills it")
            self.cluster.scheduler.after(self.random.randrange(20 * MS, 400 * MS), host.start)

    async def _leader(self) -> NodeId:
        await self.until(lambda: self.cluster.leader_of(CATALOGUE_GROUP), "an election")
        return self.cluster.leader_of(CATALOGUE_GROUP) or 0

    async def _list_models(self, access: Access) -> Reason | None:
        return await self._call("Catalogue/ListModels", pb.ListModelsRequest(), access)

    async def _call(self, method: str, request: Any, access: Access = Access.WORKER) -> Reason | None:
        """Repeat a call until a leader responds. Return why it was rejected, or None if it was served."""
        async with asyncio.timeout(20):
            while True:
                node = self.cluster.leader_of(CATALOGUE_GROUP) or self.random.choice(self.nodes)
                try:
                    await self.operator._caller.unary(node, method, request.SerializeToString(), 1, access.metadata())
                    return None
                except Refusal as refusal:
                    if refusal.reason in (Reason.CLOSED, Reason.CONFLICT):
                        return refusal.reason
                await asyncio.sleep(0.005 if self.cluster.leader_of(CATALOGUE_GROUP) else 0.02)
