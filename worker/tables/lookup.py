"""Reads table rows from any replica, all at the same version (T3 lookups-change-nothing).

A part is the range of key hashes that one Raft group stores. A lookup sends one request per part, or several if the
part's keys exceed the limits of one request. `Puller` chooses the replica for each request, and retries on another
replica after a failure.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, cast

import numpy as np

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.net.lanes import VERSION as LANE
from paramserver.numerics.tables.keys import Hashes, cut
from paramserver.numerics.types import FLOAT, Flat
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import BlockFrame
from paramserver.wire.table_frames import LOOKUP_BYTES_MAX, LOOKUP_KEYS_MAX, pack_keys
from paramserver.worker.cluster.catalogue import ShardLocation
from paramserver.worker.concurrency.tasks import all_of
from paramserver.worker.errors import Gone, ProtocolError
from paramserver.worker.pull.blocks import ChecksumMismatch
from paramserver.worker.pull.puller import ATTEMPT_TIMEOUT_S, Puller, PullTarget, _Order, _Silent

LANE_BYTES = 128 << 10
"""Responses of at least this size are faster over a data connection (lane) than over gRPC."""
REQUESTS_MAX = 16
"""The maximum number of requests that one lookup has in flight."""
_seen_lock = threading.Lock()


@dataclass(frozen=True, slots=True)
class LookupResult:
    """The result of a lookup. `rows` has one array per table, with one row per requested hash."""

    rows: Sequence[Flat]
    version: int
    age_ms: int


@dataclass(slots=True)
class _Request:
    """A request for some keys of one part. The response is written, in order, into the buffers in `targets`."""

    part: int
    hashes: list[Hashes]
    targets: list[memoryview] = field(default_factory=list)
    keys: int = 0
    size: int = 0
    version: int = 0
    age_ms: int = 0


class RowReader(Puller):
    """Reads rows for one model handle."""

    min_edits: Sequence[int] = ()
    """For each part, the number of writes and deletions that a replica must have applied to serve a lookup."""
    _seen = 0
    """The highest version that a read of the newest rows has returned. Later reads never return a lower version."""

    async def read(self, hashes: Sequence[Hashes], want: PullTarget) -> LookupResult:
        """Read rows. `hashes` has one ascending array of key hashes per table.

        There is no timeout, so the caller must cancel the call.
        """
        (rows, requests), want = self._prepared(hashes), self._monotonic(want)
        while True:
            await self._ask(requests, want)
            if (found := self._result(rows, requests, want)) is not None:
                return found
            # The parts returned different versions, so reread the newer parts at the lowest version. Parts differ by at
            # most one step, so they usually still have it.
            lowest, age_ms = min(one.version for one in requests), max(one.age_ms for one in requests)
            want = replace(want, min_version=max(want.min_version, *(one.version - 1 for one in requests)))
            with contextlib.suppress(Gone):
                await self._ask([one for one in requests if one.version > lowest], PullTarget(lowest))
                self._note_version(lowest)
                return LookupResult(rows, lowest, age_ms)

    def _prepared(self, hashes: Sequence[Hashes]) -> tuple[list[Flat], list[_Request]]:
        rows = self._empty_rows(hashes)
        return rows, list(self._requests(hashes, rows)) or [_Request(0, list(hashes))]

    def _monotonic(self, want: PullTarget) -> PullTarget:
        """Return a target that excludes the versions before those that this reader has returned."""
        return replace(want, min_version=self._seen) if want.version is None and want.min_version < self._seen else want

    def _result(self, rows: Sequence[Flat], requests: Sequence[_Request], want: PullTarget) -> LookupResult | None:
        """Return the result of answered requests, or None if they must have one version and differ."""
        versions = [one.version for one in requests]
        if want.version is None and not self._model().spec.mode.asynchronous:  # Asynchronous parts share no version.
            if min(versions) < max(versions):
                return None
            self._note_version(versions[0])
        return LookupResult(rows, min(versions), max(one.age_ms for one in requests))

    def _note_version(self, version: int) -> None:
        with _seen_lock:
            self._seen = max(self._seen, version)

    def _empty_rows(self, hashes: Sequence[Hashes]) -> list[Flat]:
        pairs = zip(self._no_rows, hashes, strict=True)
        return [np.empty((keys.size, none.shape[1]), FLOAT) if keys.size else none for none, keys in pairs]

    @cached_property
    def _no_rows(self) -> list[Flat]:
        return [np.empty((0, table.dim), FLOAT) for table in self._model().spec.tables]

    def _requests(self, hashes: Sequence[Hashes], rows: Sequence[Flat]) -> Iterator[_Request]:
        model, nothing = self._model(), [hashes[0][:0]] * len(hashes)
        asked = [(position, model.spec.tables[position], keys) for position, keys in enumerate(hashes) if len(keys)]
        for part in range(model.parts):
            request = _Request(part, nothing.copy())
            for position, table, keys in asked:
                start, stop, _ = cut(table, keys, table.part(part, model.parts)).indices(len(keys))
                while start < stop:
                    room = min(LOOKUP_KEYS_MAX - request.keys, (LOOKUP_BYTES_MAX - request.size) // (4 * table.dim))
                    share = slice(start, start := min(stop, start + room))
                    request.hashes[position] = keys[share]
                    request.targets.append(rows[position][share].reshape(-1).view(np.uint8).data)
                    request.keys += share.stop - share.start
                    request.size += len(request.targets[-1])
                    if start < stop:
                        yield request
                        request = _Request(part, nothing.copy())
            if request.keys:
                yield request

    async def _ask(self, requests: Sequence[_Request], want: PullTarget) -> None:
        waiting = iter(requests)

        async def ask_in_turn() -> None:
            for request in waiting:
                shard = self._model().shards[request.part]
                await self._piece(shard, {self._layout.blocks + request.part}, _Order(want, cast(Any, request), {}))
                self.problems.pop(shard.group, None)

        await all_of(ask_in_turn() for _ in requests[:REQUESTS_MAX])

    async def _attempt(
        self, address: str, shard: ShardLocation, missing: set[int], order: _Order, silence_s: float
    ) -> None:
        """Ask one replica. Every attempt overwrites all of the request's rows, so they never mix two versions."""
        request, want = cast(_Request, order.target), order.want
        frames = self._network.pull(address, self._message(shard, request, want), ATTEMPT_TIMEOUT_S)
        targets, left, version = [one for one in reversed(request.targets) if len(one)], request.size, None
        self._replicas.count_requested(address, request.size)
        try:
            async with contextlib.aclosing(frames):
                while left or version is None:
                    try:
                        async with asyncio.timeout(silence_s):
                            frame = await anext(frames, None)
                    except TimeoutError:
                        raise _Silent(f"{address} sent nothing for {silence_s:.2g} s") from None
                    if frame is None:
                        raise Refusal(Reason.NOT_READY, f"{address} ended the lookup early")
                    _check(frame, want if version is None else PullTarget(version), left)
                    _copy(memoryview(frame.payload), targets)
                    left, version, request.age_ms = left - len(frame.payload), frame.version, frame.age_ms
        finally:
            self._replicas.count_arrived(address, request.size)
        request.version = version

    def _message(
        self,
        shard: ShardLocation,
        request: _Request,
        want: PullTarget,
        create: Callable[..., pb.LookupRequest] = pb.LookupRequest,
    ) -> pb.LookupRequest:
        model = self._model()
        message = create(
            cluster=self._cluster.identity,
            group=shard.group,
            model=model.model,
            generation=model.generation,
            placement_epoch=model.placement_epoch,
            block=self._layout.blocks + request.part,
            min_clocks=want.min_clocks,
            min_edits=self.min_edits[request.part] if self.min_edits else 0,
            keys=pack_keys(request.hashes),
            linearizable=want.consistency.linearizable,
            bounded_ms=want.consistency.bounded_ms,
            lane=LANE if request.size >= LANE_BYTES else 0,
        )
        if want.version is not None:
            message.version = want.version
        else:
            message.min_version = want.min_version
        return message


def _check(frame: BlockFrame, want: PullTarget, left: int) -> None:
    if not want.fits(frame.version) or len(frame.payload) > left:
        received = f"{len(frame.payload)} bytes of rows at version {frame.version}"
        raise ProtocolError(f"a server sent {received}", f"expected at most {left} bytes for {want}")
    if crc32c(frame.payload) != frame.crc:
        raise ChecksumMismatch(f"rows of version {frame.version} arrived corrupt", "they are requested again")


def _copy(payload: memoryview, targets: list[memoryview]) -> None:
    """Copy `payload` into `targets`, which is a stack of buffers, and pop each buffer that becomes full."""
    while len(payload):
        target = targets.pop()
        size = min(len(target), len(payload))
        target[:size], payload = payload[:size], payload[size:]
        if size < len(target):
            targets.append(target[size:])
