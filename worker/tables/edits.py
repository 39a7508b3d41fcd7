"""Writes, deletes and finds rows of an open model (T8 edits-once)."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from paramserver.common.errors import Reason, Refusal
from paramserver.numerics.tables.keys import Hashes, cut
from paramserver.numerics.tables.pages import PAGE_BYTES, Page
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.cluster.catalogue import Catalogue, Description
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.cluster.leader_calls import LeaderCalls
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.concurrency.tasks import all_of
from paramserver.worker.transport.network import Method, Network
from paramserver.worker.transport.refusals import to_error
from paramserver.worker.transport.retry import note_transfer

KEYS_MAX = PAGE_BYTES // 8
"""The most keys that one request finds or deletes."""


class _FencedOff(Exception):
    """A part has rejected an edit, because a change fenced it after the edit was prepared."""


class _Found(NamedTuple):
    """A part's numbers of edits and fences, and whether each key has a row."""

    edits: int
    fences: int
    stored: npt.NDArray[np.bool_]


@dataclass(frozen=True)
class RowEditor:
    network: Network
    cluster: Cluster
    routes: Routes
    catalogue: Catalogue
    new_id: Callable[[int], bytes] = secrets.token_bytes

    async def counts(self, model: Description) -> list[int]:
        """Return the number of edits that each part has applied."""
        return [(await self._find(model, part)).edits for part in range(model.parts)]

    async def fence(self, model: Description) -> None:
        """Make each part reject the edits that are under way."""
        await all_of(self._fence(model, part) for part in range(model.parts))

    async def contains(self, model: Description, position: int, hashes: Hashes) -> npt.NDArray[np.bool_]:
        """Return whether each of these ascending hashes has a row in the table at `position`."""
        table, found = model.spec.tables[position], [np.empty(0, bool)]
        for part in sorted(range(model.parts), key=lambda part: table.part(part, model.parts).start):
            own = hashes[cut(table, hashes, table.part(part, model.parts))]
            for start in range(0, len(own), KEYS_MAX):
                found.append((await self._find(model, part, position, own[start : start + KEYS_MAX])).stored)
        return np.concatenate(found)

    async def edit(self, model: Description, position: int, page: Page) -> int:
        """Write the page's rows and delete its evicted keys, with one command in each part.

        All commands have the same ID, and a part without any of the keys gets an empty page. A rescue can therefore
        detect an edit that only some parts have (W11 rescued-state-existed).

        Return how many of those keys had a row just before.
        """
        table, edit_id = model.spec.tables[position], self.new_id(16)
        shares = [page.within(table, table.part(part, model.parts)) for part in range(model.parts)]
        before: dict[int, _Found] = {}
        unapplied: dict[int, int] = {}  # The number of fences of each part that still lacks the edit.

        async def prepare(part: int) -> None:
            found = await self._find(model, part, position, shares[part].evicted)
            before.setdefault(part, found)
            unapplied[part] = found.fences

        async def send(part: int) -> None:
            fields = {"table": position, "page": shares[part].encode(), "edit_id": edit_id}
            with contextlib.suppress(_FencedOff):
                await self._edit(model, part, **fields, after=before[part].edits, fences=unapplied[part])
                del unapplied[part]

        # Readers would see an edit that a change then discards (T13 readers-follow). A change that begins after the
        # check below fences the parts, so they reject the edit unless it arrives early enough to make the change fail.
        parts = list(range(model.parts))
        while parts:
            await all_of(map(prepare, parts))
            await self.catalogue.outlast_change(model)
            await all_of(map(send, parts))
            parts = sorted(unapplied)
        note_transfer(edit_id)
        await self.catalogue.outlast_change(model)
        return sum(int(one.stored.sum()) for one in before.values())

    async def _find(self, model: Description, part: int, position: int = 0, hashes: Hashes | None = None) -> _Found:
        request = pb.FindRowsRequest(model=model.model, generation=model.generation, table=position)
        request.hashes = b"" if hashes is None else hashes.tobytes()
        found = await self._call(model, part, Method.FIND_ROWS, request)
        return _Found(found.edits, found.fences, np.frombuffer(found.stored, bool))

    async def _fence(self, model: Description, part: int) -> None:
        request = pb.EditRowsRequest(edit=pb.EditRows(model=model.model, generation=model.generation), fence=True)
        await self._call(model, part, Method.EDIT_ROWS, request)

    async def _edit(self, model: Description, part: int, **fields: Any) -> None:
        request = pb.EditRowsRequest(edit=pb.EditRows(model=model.model, generation=model.generation, **fields))
        await self._call(model, part, Method.EDIT_ROWS, request)

    async def _call(self, model: Description, part: int, method: Method, request: Any) -> Any:
        request.cluster, request.group = self.cluster.identity, model.shards[part].group
        try:
            return await LeaderCalls(self.network, self.cluster, self.routes, request.group).call(method, request)
        except Refusal as refusal:
            if refusal.reason is Reason.STALE_LEASE:
                raise _FencedOff from None
            await self.catalogue.check_exists(model)
            raise to_error(refusal) from None
