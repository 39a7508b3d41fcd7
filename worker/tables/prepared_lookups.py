"""Reads rows over prepared connections, on which a lookup is one small request per server.

Every such lookup runs `_read_prepared`. If its connections are idle, a blocking lookup runs that coroutine on the
caller's thread, and otherwise on the event loop. A worker can request its next rows while its push is in flight.

A lookup that a server declines, or does not respond to, uses gRPC (`RowReader`), which retries and reports errors.

A linearizable lookup is a quorum read (R11 quorum-reads). While pushes arrive, only a leader is current enough for
that. After a read that was not confirmed, the handle therefore uses the next of these routes for a while:

1. Any replica reads the rows, and a second one reports its state.
2. If the tables have one part, its leader reads the rows, and a second replica reports its state.
3. Any replica reads the rows after it has asked the leaders for a read index.

A connection carries one lookup at a time. Several would need a thread that hands each response to its caller, which
costs more than a connection per concurrent lookup.
"""

from __future__ import annotations

import asyncio
import math
import weakref
from collections.abc import Sequence
from enum import IntEnum
from functools import cached_property, partial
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
from paramserver.worker.tables.connection_pool import ConnectionPool, NoConnection, shared_pool
from paramserver.worker.tables.division import Division
from paramserver.worker.tables.exchange import Divided, Meanwhile, exchange
from paramserver.worker.tables.legs import Declined, Keys, Leg
from paramserver.worker.tables.lookup import LANE_BYTES, LookupResult, RowReader
from paramserver.worker.tables.server_choice import Part, Servers, readers_of, with_witnesses
from paramserver.worker.transport.network import PreparesLookups
from paramserver.worker.transport.prepared_connections import Silent, Waiter
from paramserver.worker.transport.retry import time_left_s

SILENCE_S, SILENCE_MOST_S = 0.5, 4.0
"""How long a server may make no progress before the lookup leaves it. A short timeout lowers SILENCE_S to half of the
time that is left, so that another server can still respond. In any case, the lookup waits three times as long as the
slowest recent lookup took, up to SILENCE_MOST_S. Busy servers would otherwise get every lookup again, over gRPC.
"""
ROUTE_S = 1.0
"""How long linearizable lookups stay on a later route."""
DETOUR_S = 2.0
"""How long a choice of servers is kept if it had to avoid a server."""
REOPEN_S = 1.0
"""How long lookups avoid a server that has provided no connection."""
UNUSED_S = 10.0
"""How long the connections of an earlier choice stay open, in case the next choice returns to them."""
_FAILURES = (Silent, OSError, Declined, ChecksumMismatch, ProtocolError)


class _Route(IntEnum):
    UNCONFIRMED = 0
    """The route of all lookups that are not linearizable."""
    ANY_REPLICA = 1
    LEADER = 2
    READ_INDEX = 3


class _Choice(NamedTuple):
    legs: Sequence[Leg]
    route: _Route
    leader_changes: int
    """The value of `Routes.changes` when the choice was made."""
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
            # Large lookups use the bandwidth of all leaders. A single part has one leader, so its replicas take turns.
            self._large_bytes = parts * LANE_BYTES if parts > 1 else math.inf
            self._pools: dict[Servers, ConnectionPool] = {}
            self._choices: dict[tuple[_Route, bool], _Choice] = {}
            """By route, and by whether the lookup is large."""
            self._unavailable_until_s: dict[str, float] = {}

    def close(self) -> None:
        """Close all connections. Call this on the event loop."""
        if self._thread is not None:
            self._thread = None
            if self._sweep is not None:
                self._sweep.cancel()
            for pool in self._pools.values():
                pool.release()

    # --- the ways to start a lookup

    def read_now(
        self, hashes: Sequence[Hashes], want: PullTarget, left_s: float, meanwhile: Meanwhile | None = None
    ) -> LookupResult | None:
        """Read rows within `left_s` seconds on the caller's thread. Return None if the caller must use `read`.

        `meanwhile` must not suspend. It is only called if the requests were sent.
        """
        try:
            self._read_prepared(hashes, want, left_s, True, meanwhile).send(None)
        except StopIteration as ended:
            found: LookupResult | None = ended.value
            return found
        raise AssertionError("a blocking lookup was suspended")

    async def read_ahead(self, hashes: Sequence[Hashes], want: PullTarget, pushed: Meanwhile) -> LookupResult | None:
        """Request rows, await `pushed()`, and then receive them. Return None if the caller must use `read`.

        Only one lookup at a time does so, because a slow push must not occupy all connections.
        """
        found = None
        if not self._reads_ahead:
            self._reads_ahead = True
            try:
                found = await self._read_prepared(hashes, want, time_left_s(), False, pushed)
            finally:
                self._reads_ahead = False
        await pushed()
        return found

    async def read(self, hashes: Sequence[Hashes], want: PullTarget) -> LookupResult:
        return await self._read_prepared(hashes, want, time_left_s(), False, None) or await super().read(hashes, want)

    # --- a lookup, on any thread

    async def _read_prepared(
        self, hashes: Sequence[Hashes], want: PullTarget, left_s: float, blocks: bool, meanwhile: Meanwhile | None
    ) -> LookupResult | None:
        """Return the rows, or None if a server has failed or the parts have different versions."""
        now_s = self._replicas.now_s
        began_s = now_s()
        keys, rows_bytes, choice = self._chosen(hashes, want, began_s, may_choose=not blocks)
        if choice is None:
            return None
        divided = Divided(choice.legs, self._division, self._dims, keys) if len(choice.legs) > 1 else None
        requests = ((choice.legs[0], keys, rows_bytes),) if divided is None else divided.requests
        waiter = Waiter(self._patience_s(left_s), blocks, began_s + left_s)
        try:
            responses = await exchange(requests, want, waiter, meanwhile)
        except NoConnection as lack:
            if lack.unavailable:
                self._unavailable_until_s[lack.unavailable] = now_s() + REOPEN_S
                self._choices.clear()
            return None
        except _FAILURES as error:
            if waiter.address:
                self._avoid(waiter.address, choice, is_silent=isinstance(error, Silent), blocks=blocks)
                return None
            raise
        except asyncio.CancelledError:
            if waiter.address:  # A call that times out is cancelled. It still shows which server is silent.
                self._avoid(waiter.address, choice, is_silent=True, blocks=blocks)
            raise
        finally:
            waiter.is_over = True
            if meanwhile is None:
                self._slowest_s = max(now_s() - began_s, 0.9 * self._slowest_s)
        states, age_ms, rows = responses[0] if divided is None else divided.joined(responses)
        if states.confirmed:
            return self._result(self._by_table(keys, rows), states.parts, age_ms, want, began_s)
        self._take_route_after(choice.route)
        return await self._read_prepared(hashes, want, began_s + left_s - now_s(), blocks, meanwhile)

    def _avoid(self, address: str, choice: _Choice, *, is_silent: bool, blocks: bool) -> None:
        """Make the next lookup choose its servers again, and prefer others to the one that has failed."""
        part = next(leg.servers.parts[0] for leg in choice.legs if address in (leg.servers.reader, leg.servers.witness))

        def note() -> None:
            self._choices.clear()
            if is_silent:
                self._watch_silent(address, self._model().shards[part], self._layout.blocks + part)
            else:
                self._replicas.note_failure(address)

        if not blocks:
            note()
        elif (thread := self._thread) is not None:
            thread.call_soon(note)

    def _patience_s(self, left_s: float) -> float:
        usual_s = SILENCE_S if left_s > 2 * SILENCE_S else left_s / 2
        if 3 * self._slowest_s < usual_s:
            return usual_s
        return min(3 * self._slowest_s, SILENCE_MOST_S, left_s)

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

    # --- the choice of servers

    @cached_property
    def _division(self) -> Division:
        return Division(self._model().spec.tables, self._model().parts)

    def _chosen(
        self, hashes: Sequence[Hashes], want: PullTarget, now_s: float, *, may_choose: bool = False
    ) -> tuple[Keys, int, _Choice | None]:
        """Return the keys of each table that has any, the size of their rows, and the servers to ask, if any.

        A choice lasts until a leader changes or a server fails. Only the event loop `may_choose` a new one.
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
        choice = self._choices.get(kind)
        if choice is None or choice.leader_changes != self._routes.changes or now_s >= choice.until_s:
            choice = self._choose(*kind, now_s) if may_choose else None
        return keys, rows_bytes, choice

    def _expects_no_confirmation(self, want: PullTarget, now_s: float) -> bool:
        """Return whether the read will probably continue without a confirmation, which only gRPC can do."""
        latest_s = max((until_s for until_s, _ in list(self._unconfirmed.values())), default=0.0)
        return want.consistency.optional and now_s < latest_s + ROUTE_S

    def _choose(self, route: _Route, large: bool, now_s: float) -> _Choice | None:
        model, parts = self._model(), []
        for shard in model.shards[: model.parts]:
            known = self._routes.get(shard.group)
            usable = [
                one for one in self._candidates(shard.group, set()) if self._unavailable_until_s.get(one, 0) <= now_s
            ]
            replicas = len(self._cluster.addresses(shard.group))
            parts.append(Part(replicas, self._replicas.healthy(usable), known.address if known else ""))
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
        choice = _Choice(legs, route, self._routes.changes, now_s + DETOUR_S if detour else math.inf)
        self._choices[route, large] = choice
        if self._sweep is None:
            self._sweep = asyncio.get_running_loop().call_later(UNUSED_S, self._close_unused_pools)
        return choice

    def _pool(self, servers: Servers) -> ConnectionPool:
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
            # A worker's lookup can wait for a step of the other ranks, so it must not hold their connections.
            key = weakref.ref(self if self._eager else self._thread), wanted.SerializeToString(), servers
            connect = partial(cast(PreparesLookups, self._network).prepare_lookups, model=wanted)
            self._pools[servers] = shared_pool(key, partial(ConnectionPool, self._thread, servers, connect))
        return self._pools[servers]

    def _close_unused_pools(self) -> None:
        self._sweep = None
        used = {leg.servers for choice in list(self._choices.values()) for leg in choice.legs}
        for servers in self._pools.keys() - used:
            self._pools.pop(servers).release()
