"""Reads rows over data connections (lanes) that stay open (`lane_sets.py`).

A lookup sends one frame to each server, with the requests for all the parts that it reads there, and makes no gRPC
call. If a set of lanes is idle, a blocking lookup does not involve the client's event loop either. Sending and
receiving are separate calls, so a worker can request its next rows while its push is in flight.

A lookup never retries on a lane. After any failure it uses gRPC (`RowReader`), which retries and reports errors.
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from types import TracebackType

import numpy as np

from paramserver.common.errors import Refusal
from paramserver.numerics.tables.keys import HASH, Hashes
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import PAYLOAD_BYTES_MAX, join_block
from paramserver.worker.concurrency.event_loop import LoopThread
from paramserver.worker.errors import ParameterServerError
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.pull.replicas import PullPolicy
from paramserver.worker.tables.lane_sets import LaneSet, LaneSets
from paramserver.worker.tables.lookup import LANE_BYTES, LookupResult, RowReader, _check, _copy, _Request
from paramserver.worker.transport.lane_lookup_client import LookupLane, Silent, Steps, run_blocking, run_on_loop
from paramserver.worker.transport.network import LookupLanes

SILENCE_S, SILENCE_MOST_S = 0.5, 4.0
"""The limits on how long a lane may make no progress before the lookup abandons it. Between them, the time is three
times that of the slowest recent lookup. Busy servers would otherwise get every lookup again, over gRPC.
"""
REQUEST_BYTES = 16 << 10
"""An upper limit on the size of a request without its keys."""


class LaneRowReader(RowReader):
    """A `RowReader` that uses lanes once `use_lanes` was called."""

    _thread: LoopThread
    _sets: LaneSets | None = None
    _eager = _reads_ahead = False
    _slowest_s = 0.0

    def use_lanes(self, thread: LoopThread, *, eager: bool) -> None:
        """`thread` runs the client's event loop. With `eager`, lookups need each version as soon as it exists."""
        # Round robin chooses a replica for each request.
        if isinstance(self._network, LookupLanes) and self._replicas.policy is not PullPolicy.ROUND_ROBIN:
            self._thread, self._sets, self._eager = thread, LaneSets(thread), eager

    def close(self) -> None:
        if self._sets is not None:
            self._sets.close()

    @property
    def _silence_s(self) -> float:
        return max(SILENCE_S, min(3 * self._slowest_s, SILENCE_MOST_S))

    # --- on the caller's thread

    @contextlib.contextmanager
    def exchange(self, hashes: Sequence[Hashes], want: PullTarget) -> Iterator[Callable[[], LookupResult | None]]:
        """Request rows, and yield a function that waits for them. It returns None if the caller must use `read`."""
        rows, requests = self._prepared(hashes)
        if self._sets is None or not _fit(requests) or (lanes := self._sets.take_idle()) is None:
            yield lambda: None
            return

        def receive() -> LookupResult | None:
            with exchange:
                run_blocking(exchange.receive(), self._silence_s)
            return self._result(rows, requests, want) if exchange.received else None

        with contextlib.closing(exchange := _Exchange(self, lanes, requests, self._monotonic(want))):
            with exchange:
                run_blocking(exchange.send(), self._silence_s)
            yield receive

    # --- on the event loop

    async def read_ahead(
        self, hashes: Sequence[Hashes], want: PullTarget, pushed: Callable[[], Awaitable[None]]
    ) -> LookupResult | None:
        """Request rows, await `pushed()`, and then receive them. Return None if the caller must use `read`.

        Only one lookup at a time does so, because a slow push must not occupy all lanes.
        """
        rows, requests = self._prepared(hashes)
        if self._sets is None or self._reads_ahead or not _fit(requests) or not (lanes := self._sets.take_idle()):
            await pushed()
            return None
        self._reads_ahead = True
        try:
            with contextlib.closing(exchange := _Exchange(self, lanes, requests, want)):
                with exchange:
                    await run_on_loop(exchange.send(), self._silence_s)
                await pushed()
                with exchange:
                    await run_on_loop(exchange.receive(), self._silence_s)
        finally:
            self._reads_ahead = False
        return self._result(rows, requests, want) if exchange.received else None

    async def _ask(self, requests: Sequence[_Request], want: PullTarget) -> None:
        if self._sets is not None and requests and _fit(requests):
            small, began_s = all(one.size < LANE_BYTES for one in requests), time.monotonic()
            lanes = await self._sets.take(partial(self._open, small=small), self._silence_s)
            self._note_duration(time.monotonic() - began_s)
            if lanes is not None:
                with contextlib.closing(exchange := _Exchange(self, lanes, requests, want)), exchange:
                    await run_on_loop(exchange.send(), self._silence_s)
                    await run_on_loop(exchange.receive(), self._silence_s)
                    return
        await super()._ask(requests, want)

    def _note_duration(self, duration_s: float) -> None:
        self._slowest_s = max(duration_s, 0.9 * self._slowest_s)

    # --- choosing the servers

    def _leaders(self) -> list[str]:
        return [route.address if (route := self._routes.get(one.group)) else "" for one in self._model().shards]

    def _servers(self, leaders: list[str], *, small: bool) -> list[str]:
        """Return the server for each part.

        Small lookups go to as few servers as possible, and equally good servers take turns. Large lookups are spread
        over the leaders, so that they use the links of all servers. A single part has only one leader, so its
        replicas take turns for large lookups too.
        """
        eager, chosen = self._eager or (not small and len(leaders) > 1), dict[int, str]()
        options = {
            part: self._replicas.preferred(self._candidates(shard.group, set()), leader=leaders[part], eager=eager)
            for part, shard in enumerate(self._model().shards)
        }
        while options:
            held = Counter(address for addresses in options.values() for address in addresses)
            address = self._replicas.choose([one for one, count in held.items() if count == max(held.values())])
            chosen |= {part: address for part, addresses in options.items() if address in addresses}
            options = {part: addresses for part, addresses in options.items() if part not in chosen}
        return [chosen[part] for part in sorted(chosen)]

    async def _open(self, *, small: bool) -> LaneSet | None:
        """Open a set, or return None if a server provides no lane. `small` announces small lookups."""
        assert isinstance(self._network, LookupLanes)
        lanes, model, by_address = LaneSet(self._leaders()), self._model(), dict[str, LookupLane]()
        with contextlib.ExitStack() as closing:
            for part, address in enumerate(self._servers(lanes.leaders, small=small)):
                if address not in by_address:
                    nothing = _Request(part, [np.empty(0, HASH)] * len(model.spec.tables))
                    request = self._message(model.shards[part], nothing, PullTarget())
                    request.small_lookups = small
                    if (opened := await self._network.lookup_lane(address, request)) is None:
                        return None
                    lane, cancel = opened
                    closing.callback(self._thread.call_soon, cancel)
                    closing.callback(lane.close)
                    by_address[address] = LookupLane(address, lane)
                lanes.by_part.append(by_address[address])
            lanes.closing = closing.pop_all()
        return lanes


def _fit(requests: Sequence[_Request]) -> bool:
    """Return whether the requests fit into one frame."""
    return sum(HASH.itemsize * one.keys + REQUEST_BYTES for one in requests) <= PAYLOAD_BYTES_MAX


class _Exchange:
    """One lookup on a borrowed set of lanes. As a context manager, it records and suppresses a failure of the lanes."""

    def __init__(self, reader: LaneRowReader, lanes: LaneSet, requests: Sequence[_Request], want: PullTarget) -> None:
        self._reader, self._lanes, self._requests, self._want = reader, lanes, requests, want
        self._sent = self.received = False
        self._began_s = 0.0

    def send(self) -> Steps[None]:
        frames, shards = defaultdict[LookupLane, pb.LookupRequests](pb.LookupRequests), self._reader._model().shards
        for request in self._requests:
            create = frames[self._lanes.by_part[request.part]].requests.add
            self._reader._message(shards[request.part], request, self._want, create)
        for lane, frame in frames.items():
            yield from lane.send(frame.SerializeToString())
        self._sent = True

    def receive(self) -> Steps[None]:
        """Receive the rows, unless sending has failed."""
        self._began_s = time.monotonic()
        for request in self._requests if self._sent else ():
            lane, want = self._lanes.by_part[request.part], self._want
            targets, left = [one for one in reversed(request.targets) if len(one)], request.size
            while True:
                frame = join_block(*(yield from lane.receive()))
                _check(frame, want, left)
                _copy(memoryview(frame.payload), targets)
                left, request.version, request.age_ms = left - len(frame.payload), frame.version, frame.age_ms
                if not left:
                    break
                want = PullTarget(frame.version)
        self.received = self._sent

    def __enter__(self) -> None:
        return None

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if isinstance(error, Silent):
            self._reader._thread.call_soon(partial(self._reader._replicas.note_silence, error.address))
        if self._began_s:
            self._reader._note_duration(time.monotonic() - self._began_s)
        return isinstance(error, Silent | OSError | Refusal | ParameterServerError)

    def close(self) -> None:
        """Return the lanes. They are reused only if every response was read."""
        assert self._reader._sets is not None
        self._lanes.served |= self.received
        current = self._lanes.leaders == self._reader._leaders()
        self._reader._sets.give_back(self._lanes, reusable=self.received and current)
