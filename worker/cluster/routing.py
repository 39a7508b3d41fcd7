"""The leader of each group, as far as this client knows.

Owns one route a group, learned from announcements, from hints in refusals, and from the description of the cluster; and
the client's budget of retries. Invariants: the term of a group's route never decreases, and a higher one is followed at
once; a route that failed is `suspect` until a newer one is learned or it works again. It is never dropped, because
perhaps only its connection failed. Must not know: channels, steps. Used on the client's event loop only.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterable
from dataclasses import dataclass, replace

from paramserver.worker.transport.retry import RetryBudget

GROUPS_MAX = 65_536
"""Routes that are kept. Announcements of further groups are ignored; no cluster has that many."""


# Logs the warnings that servers attach to a step, such as that a table is full.

REPEAT_S = 600.0
"""Every data group repeats a warning in every step. It is logged again after this time."""

log = logging.getLogger("paramserver")


class ServerWarnings:
    """For one client, on its event loop."""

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
    """`address` leads `group` in `term`. `node`: 0 if only the address is known. `suspect`: the last attempt there
    failed."""

    group: int
    term: int
    address: str
    node: int = 0
    suspect: bool = False


class Routes:
    """The leader cache of a client."""

    def __init__(self) -> None:
        self.retries = RetryBudget()
        """Shared by everything that retries a request to a leader."""
        self.warnings = ServerWarnings()
        """Shared by all streams to leaders."""
        self._routes: dict[int, Route] = {}
        self._changed: dict[int, asyncio.Event] = {}

    def get(self, group: int) -> Route | None:
        return self._routes.get(group)

    def known(self) -> dict[int, Route]:
        return dict(self._routes)

    def learn(self, *, group: int, term: int, address: str, node: int = 0) -> bool:
        """Take an announcement; returns whether the route changed. One of an older term is ignored. One of the same
        term clears `suspect`: the leader has announced itself again, on a new stream."""
        known = self._routes.get(group)
        if not address or (known is None and len(self._routes) >= GROUPS_MAX):
            return False
        if known is not None:
            if term < known.term:
                return False
            if term == known.term and known.address == address and not known.suspect:
                return False
        self._routes[group] = Route(group, term, address, node)
        self._tell(group)
        return True

    def hint(self, *, group: int, term: int, address: str) -> bool:
        """Take the leader that a refusal named; returns whether the route changed. Another node said so, not the leader
        itself, so it counts only in a later term: two nodes that name each other cannot send a worker in circles."""
        known = self._routes.get(group)
        if known is not None and term <= known.term:
            return False
        return self.learn(group=group, term=term, address=address)

    def suspect(self, route: Route) -> None:
        """An attempt at this route failed. Ignored if a newer route is known."""
        if self._routes.get(route.group) == route:
            self._routes[route.group] = replace(route, suspect=True)

    def trust(self, route: Route) -> None:
        """The leader answered: the route is no longer suspect."""
        known = self._routes.get(route.group)
        if known is not None and known.suspect and (known.term, known.address) == (route.term, route.address):
            self._routes[route.group] = replace(known, suspect=False)

    async def wait_for_news(self, group: int, timeout_s: float | None = None) -> bool:
        """Wait until the group's route changes. Returns False if it does not within `timeout_s`."""
        event = self._changed.setdefault(group, asyncio.Event())
        try:
            async with asyncio.timeout(timeout_s):
                await event.wait()
        except TimeoutError:
            return False
        return True

    async def wait_until_moved(self, route: Route) -> Route:
        """Wait until the group has another leader, or a later term, than `route` says; returns the new route."""
        while True:
            known = self._routes.get(route.group)
            if known is not None and (known.term, known.address) != (route.term, route.address):
                return known
            await self.wait_for_news(route.group)

    def _tell(self, group: int) -> None:
        event = self._changed.pop(group, None)
        if event is not None:
            event.set()
