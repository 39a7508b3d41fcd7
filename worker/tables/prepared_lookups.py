"""Reads rows over prepared connections (links), on which a lookup is one small request per server.

If its links are idle, a blocking lookup runs entirely on the caller's thread. Sending and receiving are separate calls,
so a worker can request its next rows while its push is in flight.

A lookup that a server declines, or does not respond to, uses gRPC (`RowReader`), which retries and reports errors.

A linearizable lookup is a quorum read (R11 quorum-reads). While pushes arrive, only a leader is current enough for
that. After a read that was not confirmed, the handle therefore uses the next of these routes for a while:

1. Any replica reads the rows, and a second one reports its state.
2. Each part's leader reads the rows, and a second replica reports its state.
3. Any replica reads the rows after it has asked its leader for a read index.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from enum import IntEnum
from functools import cached_property, partial

from paramserver.numerics.tables.keys import Hashes
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.prepared import KEYS_MAX, ROWS_BYTES_MAX
from paramserver.worker.concurrency.event_loop import LoopThread
from paramserver.worker.errors import ProtocolError
from paramserver.worker.pull.blocks import ChecksumMismatch
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.pull.replicas import PullPolicy
from paramserver.worker.tables.exchange import Declined, Exchange, Shape
from paramserver.worker.tables.link_pool import LinkPool
from paramserver.worker.tables.lookup import LANE_BYTES, LookupResult, RowReader
from paramserver.worker.tables.plans import Part, Plan, plan_for
from paramserver.worker.transport.network import PreparesLookups
from paramserver.worker.transport.prepared_links import LaneLink, Link, Silent
from paramserver.worker.transport.retry import time_left_s

SILENCE_S, SILENCE_MOST_S = 0.5, 4.0
"""How long a link may make no progress before the lookup abandons it. A short timeout lowers SILENCE_S to half of the
time that is left, so that another server can still respond. In any case, the lookup waits three times as long as the
slowest recent lookup took, up to SILENCE_MOST_S. Busy servers would otherwise get every lookup again, over gRPC.
"""
ROUTE_S = 1.0
"""How long linearizable lookups stay on a later route."""
DETOUR_S = 2.0
"""How long a plan is kept if it had to avoid a server."""
_FAILURES = (Silent, OSError, Declined, ChecksumMismatch, ProtocolError)


class _Route(IntEnum):
    ANY_REPLICA = 1
    LEADERS = 2
    READ_INDEX = 3


class PreparedRowReader(RowReader):
    """A `RowReader` that uses prepared connections once `prepare` was called."""

    _thread: LoopThread | None = None
    _eager = _reads_ahead = False
    _slowest_s = 0.0
    _route, _route_until_s = _Route.ANY_REPLICA, 0.0

    def prepare(self, thread: LoopThread, *, eager: bool) -> None:
        """`thread` runs the client's event loop. With `eager`, lookups need each version as soon as it exists."""
        # Round robin chooses a replica for each request.
        if isinstance(self._network, PreparesLookups) and self._replicas.policy is not PullPolicy.ROUND_ROBIN:
            self._thread, self._eager = thread, eager
            self._pools: dict[str, LinkPool] = {}
            self._plans: dict[tuple[bool, bool], tuple[Plan, int, float]] = {}
            """By the arguments of `plan_for`: the plan, the count of route changes when it was made, and its end."""

    def close(self) -> None:
        if self._thread is not None:
            self._thread = None
            for pool in self._pools.values():
                pool.close()

    # --- on the caller's thread

    def read_now(self, hashes: Sequence[Hashes], want: PullTarget, left_s: float) -> LookupResult | None:
        """Read rows within `left_s` seconds, without the event loop. Return None if the caller must use `read`."""
        flight = self._sent_now(hashes, self._target(want), left_s)
        if flight is None:
            return None
        with flight:
            flight.receive_now()
        return flight.result()

    @contextlib.contextmanager
    def exchange(self, hashes: Sequence[Hashes], want: PullTarget) -> Iterator[Callable[[], LookupResult | None]]:
        """Request rows, and yield a function that waits for them. It returns None if the caller must use `read`."""
        flight = self._sent_now(hashes, self._target(want), math.inf)
        if flight is None:
            yield lambda: None
            return

        def receive() -> LookupResult | None:
            with flight:
                flight.receive_now()
            return flight.result()

        try:
            yield receive
        finally:
            flight.release()

    def _sent_now(self, hashes: Sequence[Hashes], want: PullTarget, left_s: float) -> _Flight | None:
        """Send the requests, if the handle has a plan and idle links for them."""
        if self._thread is None or (kind := self._kind_of_plan(hashes, want)) is None:
            return None
        if (plan := self._known_plan(kind)) is None:
            return None
        flight = _Flight(self, plan, hashes, want, left_s)
        with flight:
            if flight.take_idle_links():
                flight.send_now()
                return flight.keep_links()
        return None

    # --- on the event loop

    async def read_ahead(
        self, hashes: Sequence[Hashes], want: PullTarget, pushed: Callable[[], Awaitable[None]]
    ) -> LookupResult | None:
        """Request rows, await `pushed()`, and then receive them. Return None if the caller must use `read`.

        Only one lookup at a time does so, because a slow push must not occupy all links.
        """
        flight = None if self._reads_ahead else self._flight(hashes, self._target(want))
        if flight is None:
            await pushed()
            return None
        self._reads_ahead = True
        try:
            with flight:
                await flight.send()
                flight.keep_links()
            await pushed()
            with flight:
                await flight.receive()
        finally:
            self._reads_ahead = False
            flight.release()
        return flight.result()

    async def _read(self, hashes: Sequence[Hashes], want: PullTarget) -> LookupResult:
        for _ in _Route:
            if (flight := await self._exchanged(hashes, want)) is None:
                break
            if (found := flight.result()) is not None:
                return found
            if flight.uneven is not None:
                # Parts differ by at most one step, so all of them usually still have the lowest version.
                again = await self._exchanged(hashes, PullTarget(flight.uneven.version))
                if again is not None and (found := again.result()) is not None:
                    return replace(found, age_ms=flight.uneven.age_ms)
                break
            if not flight.missed_quorum:
                break
        return await super()._read(hashes, want)

    async def _exchanged(self, hashes: Sequence[Hashes], want: PullTarget) -> _Flight | None:
        flight = self._flight(hashes, want)
        if flight is not None:
            with flight:
                await flight.send()
                await flight.receive()
        return flight

    def _flight(self, hashes: Sequence[Hashes], want: PullTarget) -> _Flight | None:
        if self._thread is None or (kind := self._kind_of_plan(hashes, want)) is None:
            return None
        plan = self._known_plan(kind) or self._new_plan(kind)
        return None if plan is None else _Flight(self, plan, hashes, want, time_left_s())

    # --- plans

    @cached_property
    def _shape(self) -> Shape:
        return Shape(self._model().spec.tables, self._model().parts)

    def _kind_of_plan(self, hashes: Sequence[Hashes], want: PullTarget) -> tuple[bool, bool] | None:
        """Return whether to prefer leaders and whether to make a quorum read, or None if the lookup is too large."""
        keys = rows_bytes = 0
        for dim, own in zip(self._shape.dims, hashes, strict=True):
            keys += len(own)
            rows_bytes += 4 * dim * len(own)
        if keys > KEYS_MAX or rows_bytes > ROWS_BYTES_MAX:
            return None
        # Large lookups use the links of all leaders. A single part has only one leader, so its replicas take turns.
        parts = self._model().parts
        leaders = self._eager or (parts > 1 and rows_bytes >= parts * LANE_BYTES)
        if not want.consistency.linearizable:
            return leaders, False
        route = self._current_route()
        return leaders or route is _Route.LEADERS, route is not _Route.READ_INDEX

    def _current_route(self) -> _Route:
        if self._route is not _Route.ANY_REPLICA and self._replicas.now_s() >= self._route_until_s:
            self._route = _Route.ANY_REPLICA
        return self._route

    def _take_route_after(self, route: _Route) -> None:
        model = self._model()
        # The leaders of a synchronous model apply a step at different times, so their versions would often differ.
        try_leaders = route is _Route.ANY_REPLICA and (model.parts == 1 or model.spec.mode.asynchronous)
        self._route_until_s = self._replicas.now_s() + ROUTE_S
        self._route = max(self._route, _Route.LEADERS if try_leaders else _Route.READ_INDEX)

    def _known_plan(self, kind: tuple[bool, bool]) -> Plan | None:
        """Return the plan, unless a leader has changed or a server has failed since it was made."""
        if (known := self._plans.get(kind)) is None:
            return None
        plan, changes, until_s = known
        return plan if changes == self._routes.changes and self._replicas.now_s() < until_s else None

    def _new_plan(self, kind: tuple[bool, bool]) -> Plan | None:
        model, parts, until_s = self._model(), [], math.inf
        for shard in model.shards[: model.parts]:
            replicas, route = self._cluster.addresses(shard.group), self._routes.get(shard.group)
            usable = [one for one in self._candidates(shard.group, set()) if not self._pool(one).unavailable]
            parts.append(Part(len(replicas), usable, route.address if route else ""))
            if len(self._replicas.healthy(usable)) < len(replicas):
                until_s = self._replicas.now_s() + DETOUR_S
        plan = plan_for(parts, self._replicas, leaders=kind[0], quorum=kind[1])
        if plan is not None:
            self._plans[kind] = plan, self._routes.changes, until_s
        return plan

    def _pool(self, address: str) -> LinkPool:
        if address not in self._pools:
            assert self._thread is not None
            self._pools[address] = LinkPool(self._thread, partial(self._open_link, address))
        return self._pools[address]

    async def _open_link(self, address: str) -> Link | None:
        assert isinstance(self._network, PreparesLookups)
        model = self._model()
        wanted = pb.PreparedModel(
            cluster=self._cluster.identity,
            model=model.model,
            generation=model.generation,
            placement_epoch=model.placement_epoch,
            groups=[shard.group for shard in model.shards[: model.parts]],
            blocks=self._layout.blocks,
        )
        link: Link | None = await self._network.prepare_lookups(address, wanted)
        return link

    def _avoid(self, address: str, part: int, *, silent: bool) -> None:
        """Make the next lookup choose its servers again, and prefer others to this one."""
        self._plans.clear()
        if silent:
            self._watch_silent(address, self._model().shards[part], self._layout.blocks + part)
        else:
            self._replicas.note_failure(address)


class _Flight:
    """One `Exchange` on borrowed links.

    As a context manager, it records and suppresses a server's failure, and returns the links unless `keep_links` was
    called within it.
    """

    def __init__(
        self, reader: PreparedRowReader, plan: Plan, hashes: Sequence[Hashes], want: PullTarget, left_s: float
    ) -> None:
        self._reader, self._want, self._route = reader, want, reader._route
        self._began_s = self._waits_since_s = reader._replicas.now_s()
        self._deadline_s = self._began_s + left_s
        self._patience_s = max(min(SILENCE_S, left_s / 2), min(3 * reader._slowest_s, SILENCE_MOST_S))
        self._exchange = Exchange(reader._shape, plan, hashes, want, reader._lowest_states(want))
        self._links: list[Link] = []
        self._leg = plan.legs[0]
        """The server that the flight is waiting for."""
        self._on_loop = self._keeps_links = self._failed = False
        self.missed_quorum = False
        self.uneven: LookupResult | None = None
        """If the parts of a synchronous model had different versions, the lowest version and the highest age."""

    def take_idle_links(self) -> bool:
        for call in self._exchange.calls:
            if (link := self._reader._pools[call.leg.address].take_idle()) is None:
                return False
            self._links.append(link)
        return True

    def send_now(self) -> None:
        for call, link in zip(self._exchange.calls, self._links, strict=True):
            assert isinstance(link, LaneLink)
            self._leg = call.leg
            link.send_now(call.message, call.response_bytes, self._patience_s, self._deadline_s)

    def receive_now(self) -> None:
        for call, link in zip(self._exchange.calls, self._links, strict=True):
            assert isinstance(link, LaneLink)
            self._leg = call.leg
            self._exchange.add_response(link.receive_now(self._patience_s, self._deadline_s))

    async def send(self) -> None:
        self._on_loop = True
        for call in self._exchange.calls:
            self._leg = call.leg
            link = await self._reader._pools[call.leg.address].take(self._patience_s)
            if link is None:
                self._reader._plans.clear()
            else:
                self._links.append(link)
            if link is None or call.rows_bytes > link.rows_bytes_max:
                self._failed = True
                return
        for call, link in zip(self._exchange.calls, self._links, strict=True):
            self._leg = call.leg
            await link.send(call.message, call.response_bytes, self._patience_s)

    async def receive(self) -> None:
        """Receive the rows, unless sending has failed."""
        if not self._failed:
            for call, link in zip(self._exchange.calls, self._links, strict=True):
                self._leg = call.leg
                self._exchange.add_response(await link.receive(self._patience_s))

    def keep_links(self) -> _Flight:
        self._keeps_links = True
        return self

    def release(self) -> None:
        while self._links:
            link = self._links.pop()
            self._reader._pools[link.address].give_back(link)

    def __enter__(self) -> None:
        self._keeps_links = False
        self._waits_since_s = self._reader._replicas.now_s()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        reader = self._reader
        reader._slowest_s = max(reader._replicas.now_s() - self._waits_since_s, 0.9 * reader._slowest_s)
        if error is not None:
            self._failed = True
            self._blame(error)
        if not self._keeps_links:
            self.release()
        return isinstance(error, _FAILURES)

    def _blame(self, error: BaseException) -> None:
        """Avoid the server that failed. A call that timed out was cancelled while it waited for that server."""
        silent = isinstance(error, Silent | asyncio.CancelledError)
        if (thread := self._reader._thread) is None or not (silent or isinstance(error, _FAILURES)):
            return
        leg = self._leg
        avoid = partial(self._reader._avoid, leg.address, (*leg.parts, *leg.reported)[0], silent=silent)
        if self._on_loop:
            avoid()
        else:
            self._reader._plans.clear()
            thread.call_soon(avoid)

    def result(self) -> LookupResult | None:
        """Return the result, or None if the lookup has failed, was not confirmed, or found different versions."""
        exchange = self._exchange
        if self._failed:
            return None
        if not exchange.is_confirmed():
            self.missed_quorum = True
            self._reader._take_route_after(self._route)
            return None
        states, age_ms = exchange.states(), max(response.age_ms for response in exchange.responses)
        found = self._reader._result(exchange.rows(), states, age_ms, self._want, self._began_s)
        if found is None:
            self.uneven = LookupResult((), min(state[0] for _, state in states), age_ms)
        return found
