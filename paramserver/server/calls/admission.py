"""Limits the calls, connections and streams that clients may use on a node, in total and per identity.

An identity is the caller's access token if it has one, otherwise its certificate, and otherwise its host. A call that
exceeds a limit is rejected before its request is parsed, and the error suggests a retry delay. One identity may use
only a share of each limit, unless the limit is small (`Limits.share`).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterator
from contextvars import ContextVar

from paramserver.common.errors import Reason, Refusal
from paramserver.server.calls.connections import Connection, connection_of
from paramserver.server.calls.limits import Limits
from paramserver.server.security.tokens import CALLER

IDENTITY: ContextVar[str] = ContextVar("identity", default="all")
"""The readable name of the identity that made the current call."""


def identity_of(peer: str) -> str:
    """Return the identity of the current call. `peer` is gRPC's name for the call's connection."""
    caller = CALLER.get()
    return f"host {connection_of(peer)[0]}" if caller is None else caller.name


class BeyondShare(Refusal):
    """The node has capacity, but this identity has used up its share. Clients see an ordinary BUSY error."""


class OverloadPolicy:
    """Creates a node's BUSY errors, with a retry delay that grows with the load.

    Once per second, the delay is adjusted so that about `refusals_per_s` calls per second are rejected. For example, if
    the target is 100 and the node rejects 400 calls per second with a 100 ms delay, the delay becomes 400 ms.
    """

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self.retry_after_ms = limits.retry_after_ms
        self._count = 0
        self._since_s: float | None = None

    def refusal(self, message: str, *, hint: str = "", kind: type[Refusal] = Refusal) -> Refusal:
        self._note(asyncio.get_running_loop().time())
        return kind(Reason.BUSY, message, hint=hint, retry_after_ms=self.retry_after_ms)

    def _note(self, now_s: float) -> None:
        limits = self._limits
        if self._since_s is None:
            self._since_s = now_s
        passed_s = now_s - self._since_s
        if passed_s >= 1:
            wanted_ms = self.retry_after_ms * self._count / passed_s / limits.refusals_per_s
            self.retry_after_ms = round(min(max(wanted_ms, limits.retry_after_ms), limits.retry_after_ms_max))
            self._count, self._since_s = 0, now_s
        self._count += 1

    def not_reading(self, within_ms: int) -> Refusal:
        message = f"the client has not read its pending responses for {within_ms} ms"
        return self.refusal(message, hint="read responses as they arrive, or raise --reader-timeout-ms")


class Quota:
    """Limits the concurrent uses of one resource, such as push streams. Use it only on the event loop."""

    def __init__(self, most: int, what: str, limits: Limits, busy: OverloadPolicy) -> None:
        """`what` follows the count in error messages, as in "96 push streams are open at this node"."""
        self._most = most
        self._share = limits.share(most)
        self._what = what
        self._busy = busy
        self._of: Counter[str] = Counter()
        """The number of uses by each identity."""
        self.taken = 0

    @contextlib.contextmanager
    def one(self) -> Iterator[None]:
        """Hold one unit of the quota for the current call. Raise `Refusal` if none is available."""
        identity = IDENTITY.get()
        self.take(identity)
        try:
            yield
        finally:
            self.give_back(identity)

    def take(self, identity: str) -> None:
        """Take one unit, or raise `Refusal`. The caller must return the unit with `give_back`."""
        if self.taken >= self._most:
            raise self._busy.refusal(f"limit reached: {self.taken} {self._what}")
        if self._of[identity] >= self._share:
            raise self._busy.refusal(
                f"per-identity limit reached: {self._share} {self._what} for {identity}",
                hint="give each job a token of its own, or raise --identity-percent",
                kind=BeyondShare,
            )
        self.taken += 1
        self._of[identity] += 1

    def give_back(self, identity: str) -> None:
        self.taken -= 1
        self._of[identity] -= 1
        if not self._of[identity]:
            del self._of[identity]


class Admission:
    """Enforces the limits on calls and connections. Use it only on the event loop."""

    def __init__(self, limits: Limits, busy: OverloadPolicy | None = None) -> None:
        busy = busy or OverloadPolicy(limits)
        self._calls = Quota(limits.calls_max, "calls are served by this node", limits, busy)
        self._connections = Quota(limits.connections_max, "connections are served by this node", limits, busy)
        self._of: Counter[str] = Counter()
        """The number of active calls on each connection."""
        self._owners: dict[str, str] = {}
        """Maps each connection to the identity of its first call. The connection counts toward that identity's share.
        """

    @property
    def calls(self) -> int:
        return self._calls.taken

    @property
    def connections(self) -> int:
        return len(self._of)

    @property
    def served(self) -> set[Connection]:
        """The connections that currently have an active call."""
        return {connection_of(peer) for peer in self._of}

    def enter(self, peer: str) -> None:
        """Admit a call on the connection `peer`, or raise `Refusal`. The same task must call `leave` afterwards."""
        identity = identity_of(peer)
        IDENTITY.set(identity)
        self._calls.take(identity)
        if peer not in self._of:
            try:
                self._connections.take(identity)
            except Refusal:
                self._calls.give_back(identity)
                raise
            self._owners[peer] = identity
        self._of[peer] += 1

    def leave(self, peer: str) -> None:
        self._calls.give_back(IDENTITY.get())
        self._of[peer] -= 1
        if not self._of[peer]:
            del self._of[peer]
            self._connections.give_back(self._owners.pop(peer))
