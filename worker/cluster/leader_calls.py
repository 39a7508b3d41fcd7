"""Makes unary calls to a group's leader, and retries them across leader changes until they finish or are cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any, TypeVar

from paramserver.common.errors import Reason, Refusal
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.cluster.routing import Route, Routes
from paramserver.worker.transport.network import Method, Network
from paramserver.worker.transport.refusals import transient
from paramserver.worker.transport.retry import Backoff, BackoffOptions

ATTEMPT_TIMEOUT_S = 5.0
"""The timeout of one attempt. It allows for calls that wait for every data group, such as claiming a rank."""
CUT_ATTEMPT_TIMEOUT_S = 30.0
"""The timeout of one attempt at a backup call, which needs a few milliseconds per model to pin its version."""
BACKOFF = BackoffOptions(first_ms=10, most_ms=250)

T = TypeVar("T")


class _Moved(Exception):
    pass


class LeaderCalls:
    def __init__(self, network: Network, cluster: Cluster, routes: Routes, group: int) -> None:
        self._network = network
        self._cluster = cluster
        self._routes = routes
        self._group = group
        self.problem = ""
        """Why the latest attempt of the current call failed. It is empty after a successful attempt."""

    async def call(self, method: Method, request: Any, final: frozenset[Reason] = frozenset()) -> Any:
        """Retry the call until it returns a response.

        A `Refusal` is raised instead of retried if it is permanent or if its reason is in `final`.
        """
        backoff = Backoff(BACKOFF, budget=self._routes.retries)
        timeout_s = CUT_ATTEMPT_TIMEOUT_S if method is Method.BACKUP else ATTEMPT_TIMEOUT_S
        turn, silent = 0, self._routes.silent.get(self._group)
        while True:
            route = self._routes.get(self._group)
            if route is None or route.suspect:
                route = self._anyone(turn, silent)
                turn += 1
            try:
                answer = await self._unless_moved(route, self._network.call(route.address, method, request, timeout_s))
            except Refusal as refusal:
                if self._waits_for_opening(refusal):
                    await asyncio.sleep(backoff.next_s(refusal.retry_after_ms))
                    continue
                if refusal.reason in final or not transient(refusal):
                    raise
                if not (self.problem and refusal.reason is Reason.NOT_LEADER and refusal.leader_address):
                    # A redirect to the leader does not replace an earlier error, which is more informative.
                    self.problem = refusal.message
                self._routes.suspect(route)
                if refusal.reason is Reason.DEADLINE:
                    self._routes.silent[self._group] = route.address
                if refusal.reason is Reason.NOT_LEADER and self._routes.hint(
                    group=self._group, term=refusal.term, address=refusal.leader_address
                ):
                    continue
                await self._routes.wait_for_news(self._group, backoff.next_s(refusal.retry_after_ms))
            except _Moved:
                continue
            else:
                self.problem = ""
                return answer

    def _waits_for_opening(self, refusal: Refusal) -> bool:
        if refusal.reason is Reason.CLOSED:
            self.problem = refusal.message
            self._routes.closed.note()
            return True
        # A restore adds the access tokens one by one just before it opens the cluster, so ours may be the next.
        return refusal.reason is Reason.UNTRUSTED and self._routes.closed.is_current

    def _anyone(self, turn: int, silent: str | None) -> Route:
        """Return a route to the group's next member. A member that is not the leader responds with a redirect.

        The `silent` member comes last, because each call would otherwise wait for its timeout again.
        """
        addresses = sorted(self._cluster.addresses(self._group), key=lambda address: address == silent)
        known = self._routes.get(self._group)
        return Route(self._group, 0 if known is None else known.term, addresses[turn % len(addresses)])

    async def _unless_moved(self, route: Route, call: Awaitable[T]) -> T:
        """Return the call's result. Raises `_Moved` if a leader with a higher term appears before the call finishes."""
        calling: asyncio.Future[T] = asyncio.ensure_future(call)
        moving = asyncio.ensure_future(self._later_term(route))
        both: list[asyncio.Future[Any]] = [calling, moving]
        try:
            await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
            if calling.done():
                return calling.result()
            raise _Moved
        finally:
            for task in both:
                task.cancel()
            await asyncio.gather(*both, return_exceptions=True)

    async def _later_term(self, route: Route) -> None:
        while True:
            known = self._routes.get(self._group)
            if known is not None and known.term > route.term:
                return
            await self._routes.wait_for_news(self._group)
