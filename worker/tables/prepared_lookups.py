"""Reads rows over prepared connections (links), on which a lookup is one small request per server.

If its links are idle, a blocking lookup runs entirely on the caller's thread. Sending and receiving can be separate
calls, so a worker can request its next rows while its push is in flight.

A lookup that a server declines, or does not respond to, uses gRPC (`RowReader`), which retries and reports errors.

A linearizable lookup is a quorum read (R11 quorum-reads). While pushes arrive, only a leader is current enough for
that. After a read that was not confirmed, the handle therefore uses the next of these routes for a while:

1. Any replica reads the rows, and a second one reports its state.
2. If the tables have one part, its leader reads the rows, and a second replica reports its state.
3. Any replica reads the rows after it has asked the leaders for a read index.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import weakref
from collections.abc import Awaitable, Callable, Iterator, Sequence
from enum import IntEnum
from functools import cached_property, partial
from time import monotonic
from typing import NamedTuple, cast

from paramserver.errors import ProtocolError
from paramserver.numerics.tables.keys import Hashes
from paramserver.numerics.types import Flat
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.prepared import KEYS_MAX, ROWS_BYTES_MAX
from paramserver.worker.concurrency.event_loop import LoopThread
from paramserver.worker.pull.blocks import ChecksumMismatch
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.pull.replicas import PullPolicy
from paramserver.worker.tables.division import Division
from paramserver.worker.tables.flight import Flight, NoLinks
from paramserver.worker.tables.legs import Declined, Keys, Leg
from paramserver.worker.tables.link_pool import LinkPool, shared_pool
from paramserver.worker.tables.lookup import LANE_BYTES, LookupResult, RowReader
from paramserver.worker.tables.plans import Part, Servers, readers_of, with_witnesses
from paramserver.worker.transport.network import PreparesLookups
from paramserver.worker.transport.prepared_links import Silent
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
REOPEN_S = 1.0
"""How long plans avoid a server that has provided no link."""
UNUSED_S = 10.0
"""How long the links of an earlier plan stay open, in case the next plan returns to them."""
_FAILURES = (Silent, OSError, NoLinks, Declined, ChecksumMismatch, ProtocolError)


class _Route(IntEnum):
    UNCONFIRMED = 0
    """The route of all lookups that are not linearizable."""
    ANY_REPLICA = 1
    LEADER = 2
    READ_INDEX = 3


class _Plan(NamedTuple):
    legs: Sequence[Leg]
    route: _Route
    leader_changes: int
    """The value of `Routes.changes` when the plan was made."""
    until_s: float


class PreparedRowReader(RowReader):
    """A `RowReader` that uses prepared connections once `prepare` was called."""

    _thread: LoopThread | None = None
    _eager = _reads_ahead = False
    _sweep: asyncio.TimerHandle | None = None
    _slowest_s = 0.0
    _route, _route_until_s = _Route.ANY_REPLICA, 0.0

    def prepare(self, thread: LoopThread, *, eager: bool) -> None:
        """`thread` runs the client's event loop. With `eager`, lookups need each version as soon as it exists."""
        # Round robin chooses a replica for each request.
        if isinstance(self._network, PreparesLookups) and self._replicas.policy is not PullPolicy.ROUND_ROBIN:
            self._thread, self._eager = thread, eager
            self._dims = [table.dim for table in self._model().spec.tables]
            parts = self._model().parts
            # Large lookups use the links of all leaders. A single part has only one leader, so its replicas take turns.
            self._large_bytes = parts * LANE_BYTES if parts > 1 else math.inf
            self._pools: dict[Servers, LinkPool] = {}
            self._plans: dict[tuple[_Route, bool], _Plan] = {}
            """By route, and by whether the lookup is large."""
            self._no_link_until_s: dict[str, float] = {}

    def close(self) -> None:
        """Close all links. Call this on the event loop."""
        if self._thread is not None:
            self._thread = None
            if self._sweep is not None:
                self._sweep.cancel()
            for pool in self._pools.values():
                pool.release()

    # --- on the caller's thread

    def read_now(self, hashes: Sequence[Hashes], want: PullTarget, left_s: float) -> LookupResult | None:
        """Read rows within `left_s` seconds, without the event loop. Return None if the caller must use `read`."""
        began_s = monotonic()
        keys, rows_bytes, plan = self._planned(hashes, want, began_s)
        if plan is None:
            return None
        patience_s = self._patience_s(left_s)
        if len(plan.legs) > 1:
            with self._sent_now(plan, keys, want, left_s) as receive:
                return receive()
        # Most lookups have one server. They do what a `Flight` does, in a few calls.
        (leg,) = plan.legs
        if (links := leg.pool.take_idle()) is None:
            return None
        try:
            links.send_now(leg.request(keys, want), leg.head_bytes + rows_bytes, patience_s)
            response, probed = links.receive_now(patience_s, began_s + left_s)
            states, age_ms = leg.checked(response, probed, rows_bytes, want)
        except _FAILURES as error:
            self._failed_on_thread(leg, links.waits_for, error)
            return None
        finally:
            leg.pool.give_back(links)
            self._note_duration(monotonic() - began_s)
        if not states.confirmed:
            self._take_route_after(plan.route)
            return None
        return self._result(self._by_table(keys, leg.rows(response, keys)), states.parts, age_ms, want, began_s)

    def exchange(
        self, hashes: Sequence[Hashes], want: PullTarget
    ) -> contextlib.AbstractContextManager[Callable[[], LookupResult | None]]:
        """Request rows, and yield a function that waits for them. It returns None if the caller must use `read`."""
        keys, _, plan = self._planned(hashes, want, monotonic())
        return contextlib.nullcontext(lambda: None) if plan is None else self._sent_now(plan, keys, want, math.inf)

    @contextlib.contextmanager
    def _sent_now(
        self, plan: _Plan, keys: Keys, want: PullTarget, left_s: float
    ) -> Iterator[Callable[[], LookupResult | None]]:
        began_s, patience_s, sent = monotonic(), self._patience_s(left_s), False
        flight = Flight(plan.legs, self._division, self._dims, keys, want)

        def receive() -> LookupResult | None:
            waits_since_s = monotonic()
            try:
                flight.receive_now(patience_s, began_s + left_s)
            except _FAILURES as error:
                self._failed_on_thread(flight.leg, flight.waits_for, error)
                return None
            finally:
                self._note_duration(monotonic() - waits_since_s)
            return self._landed(flight, plan, keys, want, began_s)

        try:
            try:
                sent = flight.send_now(patience_s)
            except _FAILURES as error:
                self._failed_on_thread(flight.leg, flight.waits_for, error)
            yield receive if sent else lambda: None
        finally:
            flight.release()

    def _failed_on_thread(self, leg: Leg, address: str, error: BaseException) -> None:
        self._plans.clear()
        if (thread := self._thread) is not None:
            thread.call_soon(partial(self._avoid, leg, address, type(error)))

    # --- on the event loop

    async def read_ahead(
        self, hashes: Sequence[Hashes], want: PullTarget, pushed: Callable[[], Awaitable[None]]
    ) -> LookupResult | None:
        """Request rows, await `pushed()`, and then receive them. Return None if the caller must use `read`.

        Only one lookup at a time does so, because a slow push must not occupy all links.
        """
        found = None
        if not self._reads_ahead:
            self._reads_ahead = True
            try:
                found, _ = await self._attempt_prepared(hashes, want, pushed)
            finally:
                self._reads_ahead = False
        await pushed()
        return found

    async def read(self, hashes: Sequence[Hashes], want: PullTarget) -> LookupResult:
        for _ in _Route:
            found, flight = await self._attempt_prepared(hashes, want)
            if found is not None:
                return found
            if flight is None:
                break
            if all(states.confirmed for states in flight.states):
                # The parts have different versions. They differ by at most one step, so all usually have the lowest.
                lowest = PullTarget(min(states.version for states in flight.states))
                self._require_edits(part for states in flight.states for part in states.parts)
                found, _ = await self._attempt_prepared(hashes, lowest)
                if found is not None:
                    return found._replace(age_ms=flight.age_ms)
                break
        return await super().read(hashes, want)

    async def _attempt_prepared(
        self, hashes: Sequence[Hashes], want: PullTarget, between: Callable[[], Awaitable[None]] | None = None
    ) -> tuple[LookupResult | None, Flight | None]:
        """Send a lookup, await `between()`, and receive it. Return the result, and the flight if all responded."""
        now_s = self._replicas.now_s
        began_s = waits_since_s = now_s()
        keys, _, plan = self._planned(hashes, want, began_s, may_choose=True)
        if plan is None:
            return None, None
        flight, patience_s = Flight(plan.legs, self._division, self._dims, keys, want), self._patience_s(time_left_s())
        waits_for_server = True
        try:
            await flight.send(patience_s)
            if between is not None:
                waits_for_server = False
                await between()
                waits_for_server, waits_since_s = True, now_s()
            await flight.receive(patience_s)
        except (*_FAILURES, asyncio.CancelledError) as error:
            # A call that times out is cancelled. It still shows which server is silent.
            if waits_for_server:
                self._avoid(flight.leg, flight.waits_for, type(error))
            if waits_for_server and not isinstance(error, asyncio.CancelledError):
                return None, None
            raise
        finally:
            flight.release()
            if waits_for_server:
                self._note_duration(now_s() - waits_since_s)
        return self._landed(flight, plan, keys, want, began_s), flight

    def _avoid(self, leg: Leg, address: str, error: type[BaseException]) -> None:
        """Make the next lookup choose its servers again, and prefer others to the one that caused the error."""
        if error is NoLinks:
            if leg.pool.unavailable:  # Otherwise, only this lookup was too large for its links.
                self._no_link_until_s[leg.pool.unavailable] = self._replicas.now_s() + REOPEN_S
                self._plans.clear()
            return
        self._plans.clear()
        if error in (Silent, asyncio.CancelledError):
            part = leg.servers.parts[0]
            self._watch_silent(address, self._model().shards[part], self._layout.blocks + part)
        else:
            self._replicas.note_failure(address)

    # --- on any thread

    def _patience_s(self, left_s: float) -> float:
        usual_s = SILENCE_S if left_s > 2 * SILENCE_S else left_s / 2
        if 3 * self._slowest_s < usual_s:
            return usual_s
        return min(3 * self._slowest_s, SILENCE_MOST_S, left_s)

    def _note_duration(self, duration_s: float) -> None:
        self._slowest_s = max(duration_s, 0.9 * self._slowest_s)

    def _landed(self, flight: Flight, plan: _Plan, keys: Keys, want: PullTarget, began_s: float) -> LookupResult | None:
        """Return the result of a flight, or None if it was not confirmed or has found different versions."""
        if not all(states.confirmed for states in flight.states):
            self._take_route_after(plan.route)
            return None
        parts = [part for states in flight.states for part in states.parts]
        return self._result(self._by_table(keys, flight.rows()), parts, flight.age_ms, want, began_s)

    def _by_table(self, keys: Keys, rows: list[Flat]) -> list[Flat]:
        if len(keys) == len(self._dims):
            return rows
        by_table = self._no_rows.copy()
        for (table, _), own in zip(keys, rows, strict=True):
            by_table[table] = own
        return by_table

    def _take_route_after(self, route: _Route) -> None:
        tries_leader = route is _Route.ANY_REPLICA and self._model().parts == 1
        self._route_until_s = self._replicas.now_s() + ROUTE_S
        self._route = max(self._route, _Route.LEADER if tries_leader else _Route.READ_INDEX)

    # --- plans

    @cached_property
    def _division(self) -> Division:
        return Division(self._model().spec.tables, self._model().parts)

    def _planned(
        self, hashes: Sequence[Hashes], want: PullTarget, now_s: float, *, may_choose: bool = False
    ) -> tuple[Keys, int, _Plan | None]:
        """Return the keys of each table that has any, the size of their rows, and the plan if there is one.

        A plan lasts until a leader changes or a server fails. Only the event loop `may_choose` a new one.
        """
        if self._thread is None or (self._unconfirmed and self._expects_no_confirmation(want, now_s)):
            return (), 0, None
        keys, count, rows_bytes = [], 0, 0
        for table, own in enumerate(hashes):
            if len(own):
                keys.append((table, own))
                count += len(own)
                rows_bytes += 4 * self._dims[table] * len(own)
        if count > KEYS_MAX or rows_bytes > ROWS_BYTES_MAX:
            return keys, rows_bytes, None
        if now_s >= self._route_until_s:
            self._route = _Route.ANY_REPLICA
        kind = self._route if want.consistency.linearizable else _Route.UNCONFIRMED, rows_bytes >= self._large_bytes
        plan = self._plans.get(kind)
        if plan is None or plan.leader_changes != self._routes.changes or now_s >= plan.until_s:
            plan = self._choose(*kind, now_s) if may_choose else None
        return keys, rows_bytes, plan

    def _expects_no_confirmation(self, want: PullTarget, now_s: float) -> bool:
        """Return whether the read will probably continue without a confirmation, which only gRPC can do."""
        latest_s = max((until_s for until_s, _ in list(self._unconfirmed.values())), default=0.0)
        return want.consistency.optional and now_s < latest_s + ROUTE_S

    def _choose(self, route: _Route, large: bool, now_s: float) -> _Plan | None:
        model, parts = self._model(), []
        for shard in model.shards[: model.parts]:
            known = self._routes.get(shard.group)
            linked = [one for one in self._candidates(shard.group, set()) if self._no_link_until_s.get(one, 0) <= now_s]
            replicas = len(self._cluster.addresses(shard.group))
            parts.append(Part(replicas, self._replicas.healthy(linked), known.address if known else ""))
        if not all(part.healthy for part in parts):
            return None
        chosen = readers_of(parts, self._replicas, leaders=self._eager or large or route is _Route.LEADER)
        witnessed = None
        if route in (_Route.ANY_REPLICA, _Route.LEADER):
            witnessed = with_witnesses(chosen, parts, self._replicas)
        legs = [
            Leg(servers, self._pool(servers), self._dims, self.floors, quorum=witnessed is not None)
            for servers in sorted(witnessed or chosen)
        ]
        detour = any(len(part.healthy) < part.replicas for part in parts)
        plan = _Plan(legs, route, self._routes.changes, now_s + DETOUR_S if detour else math.inf)
        self._plans[route, large] = plan
        if self._sweep is None:
            self._sweep = asyncio.get_running_loop().call_later(UNUSED_S, self._close_unused_pools)
        return plan

    def _pool(self, servers: Servers) -> LinkPool:
        if servers not in self._pools:
            assert self._thread is not None
            model = self._model()
            wanted = pb.PreparedModel(
                cluster=self._cluster.identity,
                model=model.model,
                generation=model.generation,
                placement_epoch=model.placement_epoch,
                groups=[shard.group for shard in model.shards[: model.parts]],
                blocks=self._layout.blocks,
            )
            # A worker's lookup can wait for a step of the other ranks, so it must not hold links that they need.
            key = weakref.ref(self if self._eager else self._thread), wanted.SerializeToString(), servers
            open_link = partial(cast(PreparesLookups, self._network).prepare_lookups, model=wanted)
            self._pools[servers] = shared_pool(key, partial(LinkPool, self._thread, servers, open_link))
        return self._pools[servers]

    def _close_unused_pools(self) -> None:
        self._sweep = None
        used = {leg.servers for plan in list(self._plans.values()) for leg in plan.legs}
        for servers in self._pools.keys() - used:
            self._pools.pop(servers).release()
