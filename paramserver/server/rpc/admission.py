"""Bounds what clients take of a node, all together and each identity by itself, and tells refused ones when to retry.

Owns the counts and the retry time. An identity is a token, or else a certificate, or else a host. Invariants: a call
beyond a bound is refused, with a time to retry, before anything of it is read; one identity never has all places, but
where there are few. Must not know: what calls do.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterator
from contextvars import ContextVar

from paramserver.common.errors import Reason, Refusal
from paramserver.server.rpc.connections import Connection, connection_of
from paramserver.server.rpc.limits import Limits
from paramserver.server.security.tokens import CALLER

IDENTITY: ContextVar[str] = ContextVar("identity", default="all")
"""Of the call that is being served, as people read it."""


def identity_of(peer: str) -> str:
    """Of the call that is being served on that connection."""
    caller = CALLER.get()
    return f"host {connection_of(peer)[0]}" if caller is None else caller.name


class BeyondShare(Refusal):
    """The node has room, and this identity has its share of it. For clients it is as if the node were busy."""


class OverloadPolicy:
    """Makes a node's refusals, with a retry time that follows the load. Refused clients return after that time, so the
    longer it is, the fewer return each second. Once a second it is adjusted so that `refusals_per_s` do."""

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
    """A node's places of one kind, such as push streams. Used on the event loop only."""

    def __init__(self, most: int, what: str, limits: Limits, busy: OverloadPolicy) -> None:
        """`what`: comes after their number in refusals."""
        self._most = most
        self._share = limits.share(most)
        self._what = what
        self._busy = busy
        self._of: Counter[str] = Counter()
        """By identity."""
        self.taken = 0

    @contextlib.contextmanager
    def one(self) -> Iterator[None]:
        """Take one for the call that is being served. Raises `Refusal`."""
        identity = IDENTITY.get()
        self.take(identity)
        try:
            yield
        finally:
            self.give_back(identity)

    def take(self, identity: str) -> None:
        """Raises `Refusal`; otherwise `give_back` must follow."""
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
    """Used on the event loop only."""

    def __init__(self, limits: Limits, busy: OverloadPolicy | None = None) -> None:
        busy = busy or OverloadPolicy(limits)
        self._calls = Quota(limits.calls_max, "calls are served by this node", limits, busy)
        self._connections = Quota(limits.connections_max, "connections are served by this node", limits, busy)
        self._of: Counter[str] = Counter()
        """Calls by connection."""
        self._owners: dict[str, str] = {}
        """Connection -> the identity of its first call, for which it counts."""

    @property
    def calls(self) -> int:
        return self._calls.taken

    @property
    def connections(self) -> int:
        return len(self._of)

    @property
    def served(self) -> set[Connection]:
        """Connections on which there is a call now."""
        return {connection_of(peer) for peer in self._of}

    def enter(self, peer: str) -> None:
        """A call begins on that connection. Raises `Refusal`; otherwise `leave` must follow, in the same task."""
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
