"""Fetches the pieces of a read from the data groups, at one version unless the model is asynchronous.

Another node gets each piece as a `Lookup` or a `Pull` with one frame.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Awaitable, Iterable, Mapping, Sequence
from dataclasses import field
from functools import partial
from typing import Any

import numpy as np
from google.protobuf.message import Message

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.numerics.tables.keys import HASH, Hashes
from paramserver.server.calls.pace import Pace
from paramserver.server.observe.load import Load
from paramserver.server.reads.by_name.models import NamedModel
from paramserver.server.reads.by_name.routing import FINAL, Router
from paramserver.server.reads.freshness import HINT
from paramserver.server.reads.local_rows import LocalRows
from paramserver.server.reads.pull import PullRequirement, PullService
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.methods import Method
from paramserver.wire.prepared import EXACT, LINEARIZABLE, Request
from paramserver.wire.table_frames import pack_keys

CALLS_MAX = 8
"""The most calls that one read has in flight per group."""
_NO_HASHES = np.empty(0, HASH)


@dataclass(slots=True, eq=False)
class Piece:
    """A block of weights, or the rows of `hashes` in the part with this block number.

    `hashes` has the ascending hashes of each table, by its position. Fetching sets the fields after it.
    """

    group: GroupId
    block: int
    size_bytes: int
    hashes: dict[int, Hashes] | None = None
    payload: bytes | memoryview = b""
    version: int = 0
    age_ms: int = 0
    edits: int = 0
    """The part's number of writes and deletions. They keep the version, so a second read names them too (R14)."""
    newest: int = 0
    """The highest version that the payload may include."""
    confirmed: bool = True


@dataclass(slots=True)
class Progress:
    """What one stream has returned of one model, so that it never goes back.

    One replica's state only advances. Another replica may be behind it, even within a staleness limit, so the first
    read there is linearizable. A read without a confirmation relies on `floors` instead.
    """

    model: int = 0
    version: int = 0
    """Every block and part has this version, or will reach it."""
    sources: dict[GroupId, NodeId] = field(default_factory=dict)
    """The node that served each group last."""
    floors: dict[int, tuple[int, int]] = field(default_factory=dict)
    """For each block or part, the highest version and number of edits that a response may have included."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """The conditions of one attempt to read. `timeout_s` limits how long each replica may be silent."""

    model: NamedModel
    progress: Progress
    bounded_ms: int
    timeout_s: float
    allow_stale: bool = False


class Replicas:
    def __init__(
        self, router: Router, puller: PullService, rows: LocalRows, pace: Pace, load: Load, cluster: bytes
    ) -> None:
        self._router = router
        self._puller = puller
        self._rows = rows
        self._pace = pace
        self._load = load
        self._cluster = cluster

    async def fetch(self, pieces: Sequence[Piece], wanted: Wanted) -> int:
        """Fill the pieces, and return their lowest version. Raises `Refusal`, with GONE if training overtook them."""
        await self._from_groups(pieces, wanted, None)
        lowest = min((piece.version for piece in pieces), default=wanted.progress.version)
        if not wanted.model.spec.mode.asynchronous:
            await self._from_groups([piece for piece in pieces if piece.version > lowest], wanted, lowest)
            wanted.progress.version = lowest
        wanted.progress.floors.update((piece.block, (piece.newest, piece.edits)) for piece in pieces)
        return lowest

    async def _from_groups(self, pieces: Sequence[Piece], wanted: Wanted, exact: int | None) -> None:
        by_group = defaultdict(list)
        for piece in pieces:
            by_group[piece.group].append(piece)
        await _together(self._from_group(own, wanted, exact) for own in by_group.values())

    async def _from_group(self, pieces: Sequence[Piece], wanted: Wanted, exact: int | None) -> None:
        group, attempt = pieces[0].group, partial(self._from_node, pieces, wanted, exact)
        if wanted.allow_stale and exact is None:
            await self._router.ask_or_fall_back(group, attempt, partial(self._from_most_advanced, pieces, wanted))
        else:
            await self._router.ask(group, attempt)

    async def _from_most_advanced(self, pieces: Sequence[Piece], wanted: Wanted, applied: Mapping[NodeId, int]) -> None:
        """Fetch all pieces of one group without a confirmation, from a replica that has reached their floors."""
        floors = [wanted.progress.floors.get(piece.block, (0, 0)) for piece in pieces]
        for piece, (_, edits) in zip(pieces, floors, strict=True):
            piece.edits, piece.confirmed = edits, False
        message = f"no reachable replica of group {pieces[0].group} is as new as this stream's earlier responses"
        failure = Refusal(Reason.NOT_READY, message, hint="open another stream", group=pieces[0].group)
        for node in sorted(applied, key=applied.__getitem__, reverse=True):
            try:
                await self._from_node(pieces, wanted, None, node)
            except Refusal as refusal:
                if refusal.reason in FINAL:
                    raise
                failure = refusal
            else:
                if all(piece.version >= version for piece, (version, _) in zip(pieces, floors, strict=True)):
                    return
        raise failure

    async def _from_node(self, pieces: Sequence[Piece], wanted: Wanted, exact: int | None, node: NodeId) -> None:
        """Fetch all pieces of one group from one replica, at the version `exact` or else at a recent one."""
        group, model, sources = pieces[0].group, wanted.model, wanted.progress.sources
        bounded_ms = wanted.bounded_ms if exact is None and sources.get(group, node) == node else 0
        unconfirmed = exact is None and not pieces[0].confirmed
        need = PullRequirement(
            group=group,
            model=model.model,
            generation=model.generation,
            placement_epoch=model.placement_epoch,
            blocks=tuple(piece.block for piece in pieces),
            version=wanted.progress.version if exact is None else exact,
            exact=exact is not None,
            linearizable=exact is None and not bounded_ms and not unconfirmed,
            bounded_ms=bounded_ms,
            unconfirmed=unconfirmed,
        )
        if node != self._router.node:
            await self._forward(pieces, need, wanted, node)
        else:
            await (self._pull_here if pieces[0].hashes is None else self._look_up_here)(pieces, need, wanted)
            self._load.stream(group, model.model).pulled(sum(piece.size_bytes for piece in pieces))
        sources[group] = node

    async def _forward(self, pieces: Sequence[Piece], need: PullRequirement, wanted: Wanted, node: NodeId) -> None:
        waiting = iter(pieces)

        async def call_in_turn() -> None:
            for piece in waiting:
                frame = await self._router.call(node, *self._call_for(piece, need, wanted.model), wanted.timeout_s)
                header, payload = frame.header, frame.payload
                if len(payload) != piece.size_bytes or crc32c(payload) != header.crc:
                    raise Refusal(Reason.CHECKSUM, f"block {piece.block} arrived corrupt from node {node}")
                _fill(piece, payload, header.version, header.age_ms, header.edits, header.step)

        await _together(call_in_turn() for _ in pieces[:CALLS_MAX])

    def _call_for(self, piece: Piece, need: PullRequirement, model: NamedModel) -> tuple[Method, Message]:
        fields: dict[str, Any] = {
            "cluster": self._cluster,
            "group": need.group,
            "model": need.model,
            "generation": need.generation,
            "placement_epoch": need.placement_epoch,
            "version" if need.exact else "min_version": need.version,
            "linearizable": need.linearizable,
            "bounded_ms": need.bounded_ms,
            "unconfirmed": need.unconfirmed,
        }
        if piece.hashes is None:
            return Method.PULL, pb.PullRequest(blocks=[piece.block], **fields)
        keys = pack_keys([piece.hashes.get(position, _NO_HASHES) for position in range(len(model.spec.tables))])
        return Method.LOOKUP, pb.LookupRequest(block=piece.block, keys=keys, min_edits=piece.edits, **fields)

    async def _pull_here(self, pieces: Sequence[Piece], need: PullRequirement, wanted: Wanted) -> None:
        async with contextlib.aclosing(self._puller.frames(need, wanted.timeout_s)) as frames:
            for piece in pieces:
                frame = await anext(frames)
                _fill(piece, frame.payload, frame.version, frame.age_ms)
                await self._pace.turn()

    async def _look_up_here(self, pieces: Sequence[Piece], need: PullRequirement, wanted: Wanted) -> None:
        flags = EXACT if need.exact else LINEARIZABLE if need.linearizable else 0
        part = wanted.model.groups.index(need.group)
        for piece in pieces:
            assert piece.hashes is not None
            parts = [(part, need.version, piece.edits)]
            request = Request(flags, need.bounded_ms, parts, (), list(piece.hashes.items()))
            try:
                async with asyncio.timeout(wanted.timeout_s):
                    rows = await self._rows.later(wanted.model.tables, request, reserve=_already_reserved)
            except TimeoutError:
                message = f"node {self._router.node} could not confirm and read group {need.group} in time"
                raise Refusal(Reason.UNCONFIRMED, message, hint=HINT, group=need.group) from None
            (state,) = rows.parts
            _fill(piece, rows.values.data, state.version, rows.age_ms, state.edits, state.newest)


async def _already_reserved(_size_bytes: int) -> None:
    """The service holds the memory of the complete response."""


def _fill(
    piece: Piece, payload: bytes | memoryview, version: int, age_ms: int, edits: int = 0, newest: int = 0
) -> None:
    # A second read at an exact version reports no age, so the age of the first read remains.
    piece.payload, piece.version, piece.age_ms = payload, version, age_ms or piece.age_ms
    piece.edits, piece.newest = edits, max(version, newest)


async def _together(work: Iterable[Awaitable[None]]) -> None:
    """Run the work concurrently. The first error cancels the rest."""
    tasks = [asyncio.ensure_future(one) for one in work]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
