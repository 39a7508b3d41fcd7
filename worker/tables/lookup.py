"""Reads table rows from any replica, all at the same version (T3 lookups-change-nothing).

A part is the range of key hashes that one Raft group stores. A lookup sends one request per part, or several if the
part's keys exceed the limits of one request. `Puller` chooses the replica for each request, and retries on another
replica after a failure.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple, cast

import numpy as np

from paramserver.common.errors import Reason, Refusal
from paramserver.errors import Gone, ProtocolError
from paramserver.net.lanes import VERSION as LANE
from paramserver.numerics.tables.keys import Hashes, cut, is_ascending
from paramserver.numerics.types import FLOAT, Flat
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import BlockFrame
from paramserver.wire.prepared import PartRead
from paramserver.wire.table_frames import LOOKUP_BYTES_MAX, LOOKUP_KEYS_MAX, pack_keys
from paramserver.worker.cluster.catalogue import ShardLocation
from paramserver.worker.concurrency.tasks import all_of
from paramserver.worker.pull.checks import check_crc, check_state
from paramserver.worker.pull.puller import ATTEMPT_TIMEOUT_S, Puller, PullTarget, _Order, _Silent
from paramserver.worker.tables.names import Place, places
from paramserver.worker.types.consistency import ANY

LANE_BYTES = 128 << 10
"""Responses of at least this size are faster over a data connection (lane) than over gRPC."""
REQUESTS_MAX = 16
"""The maximum number of requests that one lookup has in flight."""


class LookupResult(NamedTuple):
    """The result of a lookup. `rows` has one array per table, with one row per requested hash."""

    rows: Sequence[Flat]
    version: int
    age_ms: int
    confirmed: bool = True
    """False if the lookup wanted a confirmation and continued without one."""


@dataclass(slots=True)
class _Request:
    """A request for some keys of one part. The response is written, in order, into the buffers in `targets`."""

    part: int
    hashes: list[Hashes]
    targets: list[memoryview] = field(default_factory=list)
    keys: int = 0
    size: int = 0
    state: PartRead = PartRead(0, 0, 0, 0)  # noqa: RUF009
    age_ms: int = 0
    confirmed: bool = True


class RowReader(Puller):
    """Reads rows for one model handle."""

    _own_edits: Sequence[int] = ()
    _noted: tuple[object, int] = None, 0
    """The states that last raised the floors, and their lowest version. A leg repeats them until the next write."""

    @property
    def min_edits(self) -> Sequence[int]:
        """For each part, the number of edits when this handle claimed its rank, or last wrote or deleted rows."""
        return self._own_edits

    @min_edits.setter
    def min_edits(self, counts: Sequence[int]) -> None:
        self._own_edits = counts
        for part, count in enumerate(counts):
            self.floors.note(part, 0, count)

    async def read(self, hashes: Sequence[Hashes], want: PullTarget) -> LookupResult:
        """Read rows. `hashes` has one array of key hashes per table, which may repeat and have any order.

        Without any key, the lookup reads the state of all parts. There is no timeout, so the caller must cancel it.
        """
        # A gRPC request needs ascending hashes.
        unsorted = {
            table: np.unique(own, return_inverse=True) for table, own in enumerate(hashes) if not is_ascending(own)
        }
        ascending = [unsorted[table][0] if table in unsorted else own for table, own in enumerate(hashes)]
        found = await self._read_ascending(ascending, want)
        rows = [own[unsorted[table][1]] if table in unsorted else own for table, own in enumerate(found.rows)]
        return found._replace(rows=rows)

    async def _read_ascending(self, hashes: Sequence[Hashes], want: PullTarget) -> LookupResult:
        rows = self._empty_rows(hashes)
        requests = list(self._requests(hashes, rows))
        requests = requests or [_Request(part, list(hashes)) for part in range(self._model().parts)]
        while True:
            began_s = self._replicas.now_s()
            await self._ask(requests, want)
            age_ms, confirmed = max(one.age_ms for one in requests), all(one.confirmed for one in requests)
            versions = [one.state.version for one in requests]
            if want.version is None and not self._asynchronous and min(versions) < max(versions):
                # Reread the newer parts at the lowest version. Parts differ by at most one step, so they usually still
                # have it.
                want = replace(want, min_version=max(want.min_version, max(versions) - 1))
                self._require_edits((one.part, one.state) for one in requests)
                try:
                    newer = [one for one in requests if one.state.version > min(versions)]
                    await self._ask(newer, PullTarget(min(versions)))
                except Gone:
                    continue
            served = want if confirmed else replace(want, consistency=ANY, unconfirmed=True)
            found = self._result(rows, [(one.part, one.state) for one in requests], age_ms, served, began_s)
            assert found is not None
            return found

    @cached_property
    def positions(self) -> dict[str, int]:
        """The position of each stored table, by name."""
        return {table.name: position for position, table in enumerate(self._model().spec.tables)}

    @cached_property
    def places(self) -> dict[str, Place]:
        return places(self._model().spec.tables)

    # --- never going back (R10 reads-never-go-back)

    @cached_property
    def _asynchronous(self) -> bool:
        return self._model().spec.mode.asynchronous

    def _require_edits(self, states: Iterable[tuple[int, PartRead]]) -> None:
        """Make a second read include the edits that the first one has seen (R14 second-reads).

        The second read names an exact version and is not confirmed, but a write or a deletion keeps the version.
        """
        for part, state in states:
            self.floors.note(part, 0, state.edits)

    def _result(
        self,
        rows: Sequence[Flat],
        states: Sequence[tuple[int, PartRead]],
        age_ms: int,
        want: PullTarget,
        began_s: float,
    ) -> LookupResult | None:
        """Raise the floors to the `PartRead` of each part, and return the result.

        Return None if the parts of a synchronous model have different versions. Asynchronous parts share no version.
        """
        noted, version = self._noted
        if states is not noted:
            versions = [state.version for _, state in states]
            if (version := min(versions)) < max(versions) and not self._asynchronous:
                return None
            for part, state in states:
                self.floors.note(part, state.newest, state.edits)
            if not self._asynchronous:
                for part in range(self._model().parts):  # A later lookup of other keys must not have a lower version.
                    self.floors.note(part, version)
            self._noted = states, version
        floors = self.floors
        if (current_s := want.current_s(began_s, age_ms)) is not None:
            for part, _ in states:
                floors.current_s[part] = current_s
        if want.unconfirmed:
            floors.note_unconfirmed()
        else:
            floors.note_result(began_s)
        return LookupResult(rows, version, age_ms, not want.unconfirmed)

    # --- requests over gRPC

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
        targets, left, last = [one for one in reversed(request.targets) if len(one)], request.size, None
        self._replicas.count_requested(address, request.size)
        try:
            async with contextlib.aclosing(frames):
                while left or last is None:
                    try:
                        async with asyncio.timeout(silence_s):
                            frame = await anext(frames, None)
                    except TimeoutError:
                        raise _Silent(f"{address} sent nothing for {silence_s:.2g} s") from None
                    if frame is None:
                        raise Refusal(Reason.NOT_READY, f"{address} ended the lookup early")
                    _check(frame, want if last is None else PullTarget(last.version), left)
                    _copy(memoryview(frame.payload), targets)
                    left, last = left - len(frame.payload), frame
        finally:
            self._replicas.count_arrived(address, request.size)
        request.state = PartRead(last.version, max(last.version, last.step), last.edits, 0)
        request.age_ms, request.confirmed = last.age_ms, not want.unconfirmed
        if want.unconfirmed:
            request.age_ms = self.floors.unconfirmed_age_ms(request.part, last.age_ms)

    def _message(self, shard: ShardLocation, request: _Request, want: PullTarget) -> pb.LookupRequest:
        model = self._model()
        ((_, floor, edits),) = self.floors.of_parts((request.part,))
        message = pb.LookupRequest(
            cluster=self._cluster.identity,
            group=shard.group,
            model=model.model,
            generation=model.generation,
            placement_epoch=model.placement_epoch,
            block=self._layout.blocks + request.part,
            min_clocks=want.min_clocks,
            min_edits=edits,
            unconfirmed=want.unconfirmed,
            keys=pack_keys(request.hashes),
            linearizable=want.consistency.linearizable,
            bounded_ms=want.consistency.bounded_ms,
            lane=LANE if request.size >= LANE_BYTES else 0,
        )
        if want.version is not None:
            message.version = want.version
        else:
            message.min_version = max(want.min_version, floor)
        return message


def _check(frame: BlockFrame, want: PullTarget, left: int) -> None:
    check_state("rows", frame.version, frame.age_ms, want)
    if len(frame.payload) > left:
        raise ProtocolError(f"a server sent {len(frame.payload)} bytes of rows", f"expected at most {left}")
    check_crc(frame.payload, frame.crc)


def _copy(payload: memoryview, targets: list[memoryview]) -> None:
    """Copy `payload` into `targets`, which is a stack of buffers, and pop each buffer that becomes full."""
    while len(payload):
        target = targets.pop()
        size = min(len(target), len(payload))
        target[:size], payload = payload[:size], payload[size:]
        if size < len(target):
            targets.append(target[size:])
