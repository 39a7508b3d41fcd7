"""Caches the leader of each group for one client, and logs the warnings that leaders send.

A route is the address and term of a group's leader. The client learns routes from leader announcements, from redirects
in errors, and from the cluster's description. A route's term never decreases, and a route with a higher term
immediately replaces the cached route.

A route that fails is marked `suspect` until it works again or is replaced. It is never dropped, because the failure may
have affected only the connection.

This module runs on the client's event loop.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterable
from dataclasses import dataclass, replace

from paramserver.worker.cluster.closed import ClosedReports
from paramserver.worker.transport.retry import RetryBudget

GROUPS_MAX = 65_536
"""The most routes that are kept. Announcements for further groups are ignored, but no real cluster has this many."""


REPEAT_S = 600.0
"""The minimum time before the same warning is logged again. Every data group repeats its warnings in every step."""

log = logging.getLogger("paramserver")


class ServerWarnings:
    """Logs the warnings that servers attach to a step, such as a full table, and suppresses repeats."""

    def __init__(self) -> None:
        self._logged_s: dict[str, float] = {}

    def report(self, warnings: Iterable[str]) -> None:
        now_s = time.monotonic()
        self._logged_s = {text: then_s for text, then_s in self._logged_s.items() if now_s - then_s < REPEAT_S}
        for text in warnings:
            if text not in self._logged_s:
                self._logged_s[text] = now_s
                log.warning("%s", text)


@dataclass(frozen=True, slots=True)
class Route:
    """The address of a group's leader in `term`.

    `node` is 0 if only the address is known. `suspect` is set if the last attempt to use this route failed.
    """

    group: int
    term: int
    address: str
    node: int = 0
    suspect: bool = False


class Routes:
    """The leader cache of a client."""

    def __init__(self) -> None:
        self.retries = RetryBudget()
        """The budget that all of the client's retries share."""
        self.warnings = ServerWarnings()
        """The warning log that all of the client's streams share."""
        self.closed = ClosedReports()
        """The reports that the cluster is closed, which all of the client's calls share."""
        self.silent: dict[int, str] = {}
        """For each group, the last address at which a call has timed out."""
        self.changes = 0
        """The number of times that a group has had a new leader."""
        self._routes: dict[int, Route] = {}
        self._changed: dict[int, asyncio.Event] = {}

    def get(self, group: int) -> Route | None:
        return self._routes.get(group)

    def known(self) -> dict[int, Route]:
        return dict(self._routes)

    def learn(self, *, group: int, term: int, address: str, node: int = 0) -> bool:
        """Record a leader's announcement, and return whether the route changed.

        An announcement with an older term is ignored. An announcement with the same term clears `suspect`, because the
        leader has announced itself again on a new stream.
        """
        known = self._routes.get(group)
        if not address or (known is None and len(self._routes) >= GROUPS_MAX):
            return False
        if known is not None:
            if term < known.term:
                return False
            if term == known.term and known.address == address and not known.suspect:
                return False
        if known is None or known.address != address:
            self.changes += 1
        self._routes[group] = Route(group, term, address, node)
        self._tell(group)
        return True

    def hint(self, *, group: int, term: int, address: str) -> bool:
        """Record the leader that another node named in a redirect, and return whether the route changed.

        A redirect is second-hand, so it is accepted only with a higher term. For example, if the route is node A in
        term 5, a redirect to node B in term 5 is ignored. Two nodes that name each other therefore cannot cause a loop.
        """
        known = self._routes.get(group)
        if known is not None and term <= known.term:
            return False
        return self.learn(group=group, term=term, address=address)

    def suspect(self, route: Route) -> None:
        """Mark the route as suspect after a failed attempt, unless it has already been replaced."""
        if self._routes.get(route.group) == route:
            self._routes[route.group] = replace(route, suspect=True)

    def trust(self, route: Route) -> None:
        """Clear the route's `suspect` mark after the leader has responded."""
        known = self._routes.get(route.group)
        if known is not None and known.suspect and (known.term, known.address) == (route.term, route.address):
            self._routes[route.group] = replace(known, suspect=False)

    async def wait_for_news(self, group: int, timeout_s: float | None = None) -> bool:
        """Wait until the group's route changes. Return False if it does not change within `timeout_s`."""
        event = self._changed.setdefault(group, asyncio.Event())
        try:
            async with asyncio.timeout(timeout_s):
                await event.wait()
        except TimeoutError:
            return False
        return True

    async def wait_until_moved(self, route: Route) -> Route:
        """Wait until the group's leader or term differs from `route`, and return the new route."""
        while True:
            known = self._routes.get(route.group)
            if known is not None and (known.term, known.address) != (route.term, route.address):
                return known
            await self.wait_for_news(route.group)

    def _tell(self, group: int) -> None:
        event = self._changed.pop(group, None)
        if event is not None:
            event.set()
