"""The `PrepareLookups` call, which opens a connection for many lookups in one model (`wire/prepared.py`).

The cluster and the caller's rights are checked once. The connection is a lane if the client can reach one, and the
gRPC stream otherwise. Either ends with the call, so a revoked token ends it too.

A request that cannot be served is declined, and the connection stays open. Only a malformed request ends it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial

import grpc.aio

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.interface import GroupId
from paramserver.consensus.core.quorum_read import NO_REPORT, ReplicaReport
from paramserver.net import lanes
from paramserver.server.calls.admission import Quota
from paramserver.server.calls.futures import result_of
from paramserver.server.calls.handlers import SERVER_DEADLINE_MS, Context, parse
from paramserver.server.calls.pace import Pace
from paramserver.server.calls.read_budget import NoRoom, WritingRoom
from paramserver.server.lanes.prepared import PreparedLane
from paramserver.server.lanes.pulls import ServedPullLanes
from paramserver.server.observe.load import Load
from paramserver.server.observe.reads import ReadLabels, read_labels
from paramserver.server.peers.groups import Groups
from paramserver.server.reads.copying import Rows
from paramserver.server.reads.local_rows import LocalRows, TableModel, rows_bytes
from paramserver.server.security.tokens import check_model
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire import prepared
from paramserver.wire.prepared import EXACT, LINEARIZABLE, PROBE, QUORUM, Request

FIRST_FRAME_BYTES_MAX = 64 << 10
_NO_ROWS = memoryview(b"")


class PreparedService:
    """Serves `PrepareLookups`. `streams` limits the connections that have no lane."""

    def __init__(
        self,
        *,
        cluster: bytes,
        groups: Groups,
        rows: LocalRows,
        load: Load,
        pace: Pace,
        room: WritingRoom,
        lanes: ServedPullLanes | None,
        streams: Quota,
    ) -> None:
        self._cluster = cluster
        self.groups = groups
        self.rows = rows
        self.load = load
        self.pace = pace
        self.room = room
        self._lanes = lanes
        self._streams = streams

    async def serve(self, context: Context) -> None:
        wanted = await _first_frame(context)
        lookups = self._prepared(wanted)
        if wanted.lane and self._lanes is not None:
            async with self._lanes.borrowed(partial(_offer, context)) as lane:
                if lane is not None:
                    await PreparedLane(lane, lookups, self.pace).serve()
                    return
        with self._streams.one():
            await self._serve_stream(lookups, context)

    def _prepared(self, wanted: pb.PreparedModel) -> PreparedLookups:
        if wanted.cluster != self._cluster:
            raise Refusal(Reason.WRONG_CLUSTER, "the request is for another cluster", field="cluster")
        hosted = [self.groups.hosted[group] for group in wanted.groups if group and group in self.groups.hosted]
        shards = [shard for one in hosted if (shard := one.machine.shards.get(wanted.model)) is not None]
        if not shards or 0 in wanted.groups:
            raise Refusal(Reason.NOT_READY, "this server does not know the model", retry_after_ms=50)
        spec = shards[0].info.create.spec
        check_model(spec.name, spec)
        model = TableModel(
            model=wanted.model,
            generation=wanted.generation,
            placement_epoch=wanted.placement_epoch,
            groups=tuple(wanted.groups),
            blocks=wanted.blocks,
            tables=spec.tables,
        )
        return PreparedLookups(self, model, spec.name)

    async def _serve_stream(self, lookups: PreparedLookups, context: Context) -> None:
        async def send(buffers: list[memoryview]) -> None:
            await context.write(pb.PreparedFrame(message=b"".join(buffers)).SerializeToString())

        await send([])
        while (data := await context.read()) is not grpc.aio.EOF:
            if len(data) > prepared.REQUEST_BYTES_MAX:
                raise invalid("message", f"at most {prepared.REQUEST_BYTES_MAX} bytes", f"{len(data)} bytes")
            request = lookups.decode(parse(pb.PreparedFrame, data).message)
            try:
                await lookups.respond_later(request, send, prepared.STREAM_ROWS_BYTES_MAX)
            except TimeoutError:
                raise Refusal(Reason.DEADLINE, "the client has stopped reading its rows") from None


class PreparedLookups:
    """Responds to the requests of one connection."""

    def __init__(self, service: PreparedService, model: TableModel, name: str) -> None:
        self._service = service
        self._model = model
        self._name = name
        self._now_s = asyncio.get_running_loop().time
        self._labels: dict[tuple[int, bool], ReadLabels] = {}
        self._arrived_s = 0.0

    def decode(self, message: bytes | bytearray) -> Request:
        """Decode a request that has just arrived. Raises `Refusal`."""
        self._arrived_s = self._now_s()
        try:
            return prepared.decode_request(message)
        except ValueError as error:
            raise invalid("message", "a lookup", str(error)) from None

    def respond_at_once(self, request: Request) -> list[memoryview] | None:
        """Return the buffers of the response, or None if the caller must use `respond_later`."""
        if request.flags & PROBE:
            return prepared.encode_response(0, 0, self._reports(request), _NO_ROWS)
        if request.flags & LINEARIZABLE:
            return None
        reports = self._reports(request) if request.flags & QUORUM else []
        if reports and self._unapplied(reports):
            return None
        try:
            rows = self._service.rows.at_once(self._model, request)
        except Refusal as refusal:
            return self._declined(request, refusal.reason)
        return None if rows is None else self._served(request, rows, reports)

    async def respond_later(
        self, request: Request, send: Callable[[list[memoryview]], Awaitable[None]], rows_bytes_max: int
    ) -> None:
        """Wait for a turn and for the rows, and send the response. Raises `TimeoutError` if the client is too slow."""
        service = self._service
        await service.pace.turn()
        async with contextlib.AsyncExitStack() as reserved:
            response = self.respond_at_once(request)
            if response is None:
                response = await self._waited_for(request, rows_bytes_max, reserved)
            async with service.room.write():
                await send(response)

    async def _waited_for(
        self, request: Request, rows_bytes_max: int, reserved: contextlib.AsyncExitStack
    ) -> list[memoryview]:
        service = self._service
        reports = self._reports(request) if request.flags & QUORUM else []
        try:
            if rows_bytes(self._model, request) > rows_bytes_max:
                return self._declined(request, Reason.TOO_LARGE)
            for group, index in self._unapplied(reports):
                if (hosted := service.groups.hosted.get(group)) is not None:
                    await result_of(partial(hosted.handle.when_applied, index))
            rows = await service.rows.later(
                self._model, request, reserve=lambda size: reserved.enter_async_context(service.room.room(size))
            )
        except Refusal as refusal:
            return self._declined(request, refusal.reason)
        except NoRoom:
            return self._declined(request, Reason.BUSY)
        return self._served(request, rows, reports)

    def _reports(self, request: Request) -> list[ReplicaReport]:
        groups, reports = self._model.groups, []
        for part, _, _ in request.wanted:
            hosted = self._service.groups.hosted.get(groups[part]) if part < len(groups) else None
            reports.append(NO_REPORT if hosted is None else hosted.handle.read_report())
        return reports

    def _unapplied(self, reports: list[ReplicaReport]) -> list[tuple[GroupId, int]]:
        """Return the group and the commit index of each leader that has yet to apply that index.

        Rows that a leader reads afterwards pass the client's check of the quorum, even while pushes arrive.
        """
        hosted = self._service.groups.hosted
        return [
            (report.group, report.leader_commit)
            for report in reports
            if report.leader_commit and (hosted[report.group].handle.readable_index() or 0) < report.leader_commit
        ]

    def _served(self, request: Request, rows: Rows, reports: list[ReplicaReport]) -> list[memoryview]:
        data, load = rows.values.view("u1").data, self._service.load
        load.stream(self._model.groups[request.wanted[0][0]], self._model.model).pulled(len(data))
        # A quorum read has no age here. Only the client learns whether the reports confirm it, and else discards it.
        confirmed = request.bounded_ms or request.flags & LINEARIZABLE
        load.reads.served(self._labels_of(request), self._now_s() - self._arrived_s, rows.age_ms if confirmed else None)
        return prepared.encode_response(crc32c(data), rows.age_ms, [*rows.parts, *reports], data)

    def _declined(self, request: Request, reason: Reason) -> list[memoryview]:
        self._service.load.reads.rejected(self._labels_of(request), reason)
        return [memoryview(prepared.DECLINED)]

    def _labels_of(self, request: Request) -> ReadLabels:
        flags, bounded = key = request.flags & (EXACT | LINEARIZABLE | QUORUM), request.bounded_ms > 0
        labels = self._labels.get(key)
        if labels is None:
            linearizable, exact = bool(flags & (LINEARIZABLE | QUORUM)), bool(flags & EXACT)
            labels = read_labels(self._name, "lookup", linearizable=linearizable, bounded=bounded, exact=exact)
            self._labels[key] = labels
        return labels


async def _first_frame(context: Context) -> pb.PreparedModel:
    try:
        async with asyncio.timeout(SERVER_DEADLINE_MS / 1000):
            data = await context.read()
    except TimeoutError:
        raise Refusal(Reason.DEADLINE, f"no first frame within {SERVER_DEADLINE_MS} ms") from None
    if data is grpc.aio.EOF or len(data) > FIRST_FRAME_BYTES_MAX:
        raise invalid("prepare", f"a first frame of at most {FIRST_FRAME_BYTES_MAX} bytes", "none")
    return parse(pb.PreparedFrame, data).prepare


async def _offer(context: Context, offer: lanes.LaneOffer) -> None:
    lane = pb.LaneOffer(version=offer.version, port=offer.port, key=offer.key)
    await context.write(pb.PreparedFrame(lane=lane).SerializeToString())
