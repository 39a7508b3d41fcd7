"""Sends one lookup to all servers of a plan, and joins their responses. Sending and receiving are separate calls."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.tables.division import Division, Share
from paramserver.worker.tables.legs import Keys, Leg, States
from paramserver.worker.tables.link_pool import LinkPool
from paramserver.worker.transport.prepared_links import Links


class NoLinks(Exception):
    """A server provides no link that can carry the lookup."""


class _Call(NamedTuple):
    leg: Leg
    keys: Keys
    shares: Sequence[Share]
    rows_bytes: int


class Flight:
    """One lookup on borrowed links. The caller must call `release`, and may do so more than once.

    The methods that send and receive raise the errors of `Links` and of `Leg.checked`, and `NoLinks`.
    """

    def __init__(
        self, legs: Sequence[Leg], division: Division, dims: Sequence[int], keys: Keys, want: PullTarget
    ) -> None:
        self._dims, self._keys, self._want = dims, keys, want
        self._divided = len(legs) > 1 and bool(keys)
        if self._divided:
            shares = division.shares(keys)
            own = [[share for part in leg.servers.parts for share in shares.get(part, ())] for leg in legs]
            pairs = zip(legs, own, strict=True)
            self._calls = [self._call(leg, [one[:2] for one in its], its) for leg, its in pairs if its]
        else:
            self._calls = [self._call(leg, keys, ()) for leg in legs]
        self._links: list[Links] = []
        self.leg = self._calls[0].leg
        """The leg that the flight worked on last."""
        self._waiting: Links | LinkPool = self.leg.pool
        self.states: list[States] = []
        self.age_ms = 0
        self._responses: list[memoryview] = []

    def _call(self, leg: Leg, keys: Keys, shares: Sequence[Share]) -> _Call:
        return _Call(leg, keys, shares, sum([4 * self._dims[table] * len(hashes) for table, hashes in keys]))

    def send_now(self, patience_s: float) -> bool:
        """Send the requests on this thread. Return False, and send nothing, unless all legs have idle links."""
        for call in self._calls:
            if (links := call.leg.pool.take_idle()) is None:
                return False
            self._links.append(links)
        for (leg, keys, _, rows_bytes), links in zip(self._calls, self._links, strict=True):
            self._turn_to(leg, links)
            links.send_now(leg.request(keys, self._want), leg.head_bytes + rows_bytes, patience_s)
        return True

    def receive_now(self, patience_s: float, deadline_s: float) -> None:
        for call, links in zip(self._calls, self._links, strict=True):
            self._turn_to(call.leg, links)
            self._add(call, *links.receive_now(patience_s, deadline_s))

    async def send(self, patience_s: float) -> None:
        # All lookups of a plan take their links in the same order, so they cannot deadlock.
        for call in self._calls:
            self._turn_to(call.leg, call.leg.pool)
            if (links := await call.leg.pool.take(patience_s)) is not None:
                self._links.append(links)
            if links is None or call.rows_bytes > links.rows_bytes_max:
                raise NoLinks
        for (leg, keys, _, rows_bytes), links in zip(self._calls, self._links, strict=True):
            self._turn_to(leg, links)
            await links.send(leg.request(keys, self._want), leg.head_bytes + rows_bytes, patience_s)

    async def receive(self, patience_s: float) -> None:
        for call, links in zip(self._calls, self._links, strict=True):
            self._turn_to(call.leg, links)
            self._add(call, *await links.receive(patience_s))

    def _turn_to(self, leg: Leg, waiting: Links | LinkPool) -> None:
        self.leg, self._waiting = leg, waiting

    @property
    def waits_for(self) -> str:
        """The server that the flight worked on last, and that therefore caused any error."""
        return self._waiting.waits_for

    def _add(self, call: _Call, response: memoryview, probed: bytes) -> None:
        states, age_ms = call.leg.checked(response, probed, call.rows_bytes, self._want)
        self.states.append(states)
        self.age_ms = max(self.age_ms, age_ms)
        self._responses.append(response)

    def release(self) -> None:
        for call, links in zip(self._calls, self._links, strict=False):
            call.leg.pool.give_back(links)
        self._links = []

    def rows(self) -> list[Flat]:
        """Return the rows of each pair of keys. The rows from a single server are not copied."""
        if not self._divided:
            return self._calls[0].leg.rows(self._responses[0], self._keys)
        joined = {table: np.empty((len(hashes), self._dims[table]), FLOAT) for table, hashes in self._keys}
        for call, response in zip(self._calls, self._responses, strict=True):
            for share, rows in zip(call.shares, call.leg.rows(response, call.keys), strict=True):
                joined[share.table][share.places] = rows
        return list(joined.values())
