"""Sends one lookup to its servers on prepared connections, and receives their responses.

This is the only code that does so. It is a coroutine, which never suspends if its `Waiter` blocks the caller's thread.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeAlias

import numpy as np

from paramserver.errors import ProtocolError
from paramserver.numerics.types import FLOAT
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.tables.connection_pool import NoConnection, Pair
from paramserver.worker.tables.division import Division, Share
from paramserver.worker.tables.legs import Keys, Leg, Response, States
from paramserver.worker.transport.prepared_connections import Waiter

Request: TypeAlias = tuple[Leg, Keys, int]
"""A leg, its keys, and the size of their rows in bytes."""
Meanwhile: TypeAlias = Callable[[], Awaitable[object]]
"""What the caller does after the requests were sent, and before the responses are received."""


async def exchange(
    requests: Sequence[Request], want: PullTarget, waiter: Waiter, meanwhile: Meanwhile | None
) -> list[Response]:
    """Return the checked response to each request.

    Raises `NoConnection`, and the errors of a connection, of `Leg.checked` and of `meanwhile`. `waiter.address` then
    names the server that caused the error, or is empty if `meanwhile` did.

    Afterwards, the caller must set `waiter.is_over`, because an interrupt can prevent the return of the connections.
    """
    borrowed: list[tuple[Leg, Keys, int, Pair]] = []
    responses = []
    try:
        # All lookups take their connections in the same order, so they cannot deadlock.
        for leg, keys, rows_bytes in requests:
            pair = leg.pool.take_idle(waiter) or await leg.pool.take(waiter)
            borrowed.append((leg, keys, rows_bytes, pair))
            if rows_bytes > pair.reader.rows_bytes_max or (waiter.blocks and not pair.can_block):
                raise NoConnection
        for leg, keys, rows_bytes, pair in borrowed:
            # The probe comes first, so that its response has usually arrived when the rows do.
            if pair.witness is not None:
                await pair.witness.send(leg.probe, leg.probed_bytes, waiter)
            await pair.reader.send(leg.request(keys, want), leg.head_bytes + rows_bytes, waiter)
        if meanwhile is not None:
            waiter.address = ""
            await meanwhile()
        for leg, keys, rows_bytes, pair in borrowed:
            response = await pair.reader.receive(waiter)
            probed = b"" if pair.witness is None else (await pair.witness.receive(waiter)).tobytes()
            if len(probed) != leg.probed_bytes:
                raise ProtocolError(f"a witness sent {len(probed)} bytes", f"expected {leg.probed_bytes}")
            waiter.address = pair.reader.address  # All further checks concern the rows.
            responses.append(leg.checked(response, probed, keys, rows_bytes, want))
        return responses
    finally:
        for leg, _, _, pair in borrowed:
            leg.pool.give_back(pair)


class Divided:
    """A lookup whose keys are divided among several legs. Without any key, it asks all legs for their states."""

    def __init__(self, legs: Sequence[Leg], division: Division, dims: Sequence[int], keys: Keys) -> None:
        self._dims, self._keys = dims, keys
        self._shares: list[list[Share]] = []
        self.requests: list[Request] = []
        by_part = division.shares(keys)
        for leg in legs:
            shares = [share for part in leg.servers.parts for share in by_part.get(part, ())]
            if shares or not keys:
                rows_bytes = sum([4 * dims[share.table] * len(share.hashes) for share in shares])
                self._shares.append(shares)
                self.requests.append((leg, [share[:2] for share in shares], rows_bytes))

    def joined(self, responses: Sequence[Response]) -> Response:
        """Return what a single server with all parts would have responded."""
        joined = {table: np.empty((len(hashes), self._dims[table]), FLOAT) for table, hashes in self._keys}
        for shares, (_, _, rows) in zip(self._shares, responses, strict=True):
            for share, own in zip(shares, rows, strict=True):
                joined[share.table][share.places] = own
        states, ages_ms, _ = zip(*responses, strict=True)
        parts = [part for one in states for part in one.parts]
        whole = States(parts, min(one.version for one in states), all(one.confirmed for one in states))
        return whole, max(ages_ms), list(joined.values())
