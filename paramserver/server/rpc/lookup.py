"""The `Lookup` call, which reads the rows of some keys, or a page of rows, from any replica of one part."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator
from dataclasses import replace
from functools import partial

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, invalid
from paramserver.model.spec import TABLES_MAX
from paramserver.server.calls.read_budget import WritingRoom
from paramserver.server.reads.copying import Keys, Rows
from paramserver.server.reads.local_rows import LocalRows
from paramserver.server.reads.pages import PAGES_THREAD, read_page
from paramserver.server.reads.pull import PullRequirement, checked
from paramserver.server.shard.machine.tables.shard import TableShard
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import PAYLOAD_BYTES_MAX, BlockFrame
from paramserver.wire.table_frames import LOOKUP_BYTES_MAX, LOOKUP_KEYS_MAX, unpack_keys

REQUEST_BYTES_MAX = 8 * (LOOKUP_KEYS_MAX + TABLES_MAX) + 1024


def check_lookup_bytes(data: bytes) -> None:
    if len(data) > REQUEST_BYTES_MAX:
        raise invalid("keys", f"at most {LOOKUP_KEYS_MAX} per request", f"a request of {len(data)} bytes")


class Lookup:
    """One `Lookup` call. It reserves memory in `room` before reading rows, and frees it after the last frame."""

    def __init__(self, request: pb.LookupRequest, rows: LocalRows, room: WritingRoom) -> None:
        which = request.WhichOneof("want")
        if which is None:
            raise invalid("want", "version or min_version", "neither")
        wanted = PullRequirement(
            group=request.group,
            model=request.model,
            generation=request.generation,
            placement_epoch=request.placement_epoch,
            blocks=(request.block,),
            version=getattr(request, which),
            exact=which == "version",
            linearizable=request.linearizable,
            bounded_ms=request.bounded_ms,
            min_clocks=tuple(request.min_clocks),
            pin=request.pin,
            unconfirmed=request.unconfirmed,
        )
        self.wanted = checked(wanted)
        self._request = request
        self._rows = rows
        self._room = room

    async def frames(self, time_left_s: float | None) -> AsyncGenerator[BlockFrame]:
        """Yield one or more frames with rows, all of the same version. May raise `Refusal` or `NoRoom`."""
        request = self._request
        part, head = await self._rows.when_ready(self.wanted, request.min_edits, time_left_s=time_left_s)
        if request.HasField("page"):
            async with self._room.room(PAYLOAD_BYTES_MAX):
                work = partial(read_page, part.shard, request.page, head)
                yield await self._rows.on_thread(request.group, PAGES_THREAD, work)
            return
        keys, size_bytes = _keys_and_size(part.shard, request.keys)
        async with self._room.room(size_bytes):
            for frame in _frames_of(await self._rows.copy(request.group, [part], keys, size_bytes), head):
                yield frame


def _keys_and_size(shard: TableShard, packed: bytes) -> tuple[Keys, int]:
    """Return the keys of a request, and the size of their rows."""
    tables = shard.info.create.spec.tables
    try:
        keys = [(table, hashes) for table, hashes in enumerate(unpack_keys(len(tables), packed)) if hashes.size]
    except ValueError as error:
        raise invalid("keys", "the counts and hashes of all tables", str(error)) from None
    size_bytes = sum(4 * tables[table].dim * len(hashes) for table, hashes in keys)
    if size_bytes > LOOKUP_BYTES_MAX:
        expected = f"at most {LOOKUP_BYTES_MAX} bytes of rows"
        raise invalid("keys", expected, f"{size_bytes} bytes", reason=Reason.TOO_LARGE)
    return keys, size_bytes


def _frames_of(rows: Rows, head: BlockFrame) -> Iterator[BlockFrame]:
    """Yield the rows in copies of the placeholder block's frame. A lookup without keys gets one empty frame."""
    data, (state,) = rows.values.view("u1").data, rows.parts
    for start in range(0, max(1, len(data)), PAYLOAD_BYTES_MAX):
        payload = data[start : start + PAYLOAD_BYTES_MAX]
        yield replace(head, step=state.newest, edits=state.edits, payload=payload, crc=crc32c(payload))
