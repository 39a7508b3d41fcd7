"""Writes and deletes rows of an open model (T8 edits-once)."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from paramserver.common.errors import Refusal
from paramserver.numerics.tables.pages import Page
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.cluster.catalogue import Catalogue, Description
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.cluster.leader_calls import LeaderCalls
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.concurrency.tasks import all_of
from paramserver.worker.errors import FailedPrecondition
from paramserver.worker.transport.network import Method, Network
from paramserver.worker.transport.refusals import to_error

POLL_S = 0.1


@dataclass(frozen=True)
class RowEditor:
    network: Network
    cluster: Cluster
    routes: Routes
    catalogue: Catalogue
    new_id: Callable[[int], bytes] = secrets.token_bytes

    async def counts(self, model: Description) -> list[int]:
        """Return the number of edits that each part has applied."""
        return [await self._call(model, part) for part in range(model.parts)]

    async def edit(self, model: Description, position: int, page: Page) -> None:
        """Write the page's rows and delete its evicted keys, with one command in each part that they concern."""
        table = model.spec.tables[position]

        async def send(part: int) -> None:
            share = page.within(table, table.part(part, model.parts))
            if len(share.hashes) or len(share.evicted):
                after = await self._call(model, part)
                await self._call(model, part, table=position, page=share.encode(), edit_id=self.new_id(16), after=after)

        await all_of(map(send, range(model.parts)))
        # A change in progress may have copied the rows before this edit. If it succeeds, this raises an error.
        while (await self.catalogue.describe_again(model)).replacing:  # noqa: ASYNC110 (servers announce no loads)
            await asyncio.sleep(POLL_S)

    async def _call(self, model: Description, part: int, **fields: Any) -> int:
        group, edit = model.shards[part].group, pb.EditRows(model=model.model, generation=model.generation, **fields)
        request = pb.EditRowsRequest(cluster=self.cluster.identity, group=group, edit=edit)
        try:
            calls = LeaderCalls(self.network, self.cluster, self.routes, group)
            return int((await calls.call(Method.EDIT_ROWS, request)).edits)
        except Refusal as refusal:
            if refusal.code != "UNIMPLEMENTED":
                await self.catalogue.check_exists(model)
                raise to_error(refusal) from None
            if fields:
                cause = "writing or deleting rows needs named tables, which a server lacks: it runs an older version"
                raise FailedPrecondition(cause, "upgrade all servers") from None
            return 0
