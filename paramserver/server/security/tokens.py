"""Verifies access tokens, and cancels running calls when their token expires or is revoked.

A token has the form `pst_ID_SECRET`. The leader of the metadata group (group 0) sends each node the current tokens. If
the cluster has no tokens, calls do not need one.

Secrets are never stored or logged. Their digests are compared in constant time, and failed attempts are rate-limited.

A token can be limited to the models that match a pattern. The client library creates internal models for a model
`NAME`, such as `NAME.buffers`. A pattern that matches `NAME` covers those too, if they belong to `NAME`
(`model/ownership.py`). `gate.py` defines what each role may do. This module runs on the event loop.
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import logging
import math
import time
from asyncio import Timeout, get_running_loop
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from fnmatch import fnmatchcase

from paramserver.common.errors import Reason, Refusal
from paramserver.common.names import composed
from paramserver.consensus.core.dataclass import dataclass
from paramserver.model.ownership import owners, possible_owners
from paramserver.model.spec import ModelSpec
from paramserver.server.catalogue.state import AccessToken, TokenRole
from paramserver.server.security.clock import ClusterClock

audit = logging.getLogger("paramserver.audit")

NOBODY = AccessToken("", bytes(32), TokenRole.READER)
"""If a caller presents an unknown token id, its secret is compared with this dummy token. The check then takes as long
as it does for a known id.
"""
GUESSES_MAX = 10
GUESSES_S = 60.0
GUESSERS_MAX = 1024
_CREATE = "an admin can create a token with: paramserver token create"


def matches(pattern: str, name: str) -> bool:
    return fnmatchcase(composed(name), composed(pattern))


def covers(pattern: str, name: str, spec: ModelSpec | None, established: Callable[[ModelSpec], bool]) -> bool:
    """Return whether `pattern` covers the model `name`. `spec` is None if the model does not exist.

    `established` returns whether a model without an ownership record is internal. It may raise `Refusal`.
    """
    if matches(pattern, name):
        return True
    if not any(matches(pattern, owner) for owner in possible_owners(name)):
        return False
    return spec is None or any(matches(pattern, owner) for owner in owners(spec, established))


@dataclass(frozen=True, slots=True)
class Caller:
    """An authenticated caller.

    `name` identifies the caller in messages. `token` is the id of its access token, or empty if it has none. `models`
    is the pattern of the models that it may access, or empty for all models.
    """

    name: str
    role: TokenRole
    token: str = ""
    models: str = ""


CALLER: ContextVar[Caller | None] = ContextVar("caller", default=None)
"""The caller of the current gRPC call."""


def limited() -> bool:
    """Return whether the current caller is limited to the models that match a pattern."""
    caller = CALLER.get()
    return caller is not None and bool(caller.models)


def may_access(spec: ModelSpec) -> bool:
    """Return whether the current caller may access this model."""
    caller = CALLER.get()
    return caller is None or not caller.models or covers(caller.models, spec.name, spec, lambda _: False)


def check_model(name: str, spec: ModelSpec | None, established: Callable[[ModelSpec], bool] = lambda _: False) -> None:
    """Raise `Refusal` if the current caller may not access the model. The arguments are those of `covers`."""
    caller = CALLER.get()
    if caller is not None and caller.models and not covers(caller.models, name, spec, established):
        raise forbidden(
            f"{caller.name} is limited to models that match {caller.models}, so it cannot access {name!r}",
            "use a token whose --model pattern matches this name",
        )


def forbidden(problem: str, hint: str = "") -> Refusal:
    """Log that a service denied a call that `Gate` had allowed, and return the `Refusal` to raise."""
    refusal = Refusal(Reason.FORBIDDEN, problem, hint=hint)
    audit.warning("rejected a call: %s", refusal.message)
    return refusal


class FailedAttempts:
    """Rate-limits wrong secrets per host and token.

    After GUESSES_MAX wrong secrets, the host cannot use that token until GUESSES_S seconds after its first failure.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._wrong: dict[tuple[str, str], tuple[int, float]] = {}
        """For each (host, token), the number of failures and the time at which that count resets."""

    def check(self, host: str, token: str) -> None:
        """Raise `Refusal` if the host is currently blocked from using this token."""
        count, until_s = self._wrong.get((host, token), (0, 0.0))
        left_s = until_s - self._clock()
        if count >= GUESSES_MAX and left_s > 0:
            problem = f"{host} sent {count} wrong secrets for token {token}; it may try again in {left_s:.0f} s"
            raise Refusal(Reason.UNTRUSTED, problem)

    def add(self, host: str, token: str) -> None:
        now_s = self._clock()
        count, until_s = self._wrong.get((host, token), (0, 0.0))
        if until_s <= now_s:
            count, until_s = 0, now_s + GUESSES_S
        if len(self._wrong) >= GUESSERS_MAX:
            self._wrong.clear()
        self._wrong[host, token] = (count + 1, until_s)


class Tokens:
    """This node's copy of the cluster's tokens.

    The leader of group 0 sends updates regularly. If they stop, this node cannot know whether a token has been revoked.
    The copy therefore stays valid for only `trust_s` seconds after each update. If `trust_s` is 0, the copy never
    becomes invalid.
    """

    def __init__(
        self, clock: Callable[[], float] = time.monotonic, trust_s: float = 0.0, wall: ClusterClock | None = None
    ) -> None:
        self.wall = wall or ClusterClock()
        self._clock = clock
        self._trust_s = trust_s
        self._heard_s = math.inf
        """The time of the last update. Before the first one, there is no copy that could become invalid."""
        self._known: Mapping[str, AccessToken] = {}
        self._guesses = FailedAttempts(clock)
        self._running: defaultdict[str, set[Timeout]] = defaultdict(set)
        """The timeouts that cancel the running calls, keyed by token id."""

    def told(self, tokens: Iterable[AccessToken]) -> None:
        """Replace all known tokens, and cancel the calls whose token is no longer among them."""
        self._known = {one.token: one for one in tokens}
        self._heard_s = self._clock()
        for token, calls in self._running.items():
            end_s = self._until(token) if self._stands(token) else get_running_loop().time()
            for call in calls:
                if not call.expired():  # An expired call is already being cancelled.
                    call.reschedule(end_s)

    def _until(self, token: str) -> float | None:
        """Return the loop time at which to cancel this token's calls if no update arrives, or None for never."""
        left_s = []
        if token in self._known and (ends_s := self._known[token].ends_s):
            left_s.append(ends_s - self.wall.now_s())
        if token and self._trust_s:
            left_s.append(self._heard_s + self._trust_s - self._clock())
        return get_running_loop().time() + max(0.0, min(left_s)) if left_s else None

    def why_ended(self, caller: Caller) -> Refusal:
        """Return the `Refusal` for a call that `running` has cancelled."""
        if not self._stands(caller.token):
            cause = "was revoked" if caller.token else "now needs an access token"
            return Refusal(Reason.UNTRUSTED, f"{caller.name} {cause}", hint=_CREATE)
        try:
            self._check_current(self._known.get(caller.token, NOBODY))
        except Refusal as refusal:
            return refusal
        # The cluster time was corrected after the cancellation had been scheduled, so the token is still valid.
        return Refusal(Reason.NOT_READY, f"{caller.name} must be verified again; retry the call", retry_after_ms=50)

    def _check_current(self, token: AccessToken) -> None:
        """Raise `Refusal` if the token has expired, or if this server cannot know whether it is still valid."""
        if 0 < token.ends_s <= self.wall.now_s():
            check_settled(self.wall)
            raise Refusal(Reason.UNTRUSTED, f"token {token.token} has expired", hint=_CREATE)
        self.check_word()

    def check_word(self) -> None:
        """Raise `Refusal` if the tokens have not been updated for `trust_s`. The caller can retry on another node."""
        silent_s = self._clock() - self._heard_s
        if self._trust_s and silent_s >= self._trust_s:
            raise Refusal(
                Reason.NOT_READY,
                f"this server has not heard from group 0 for {silent_s:.0f} s, and cannot check the token",
                hint="try another server; paramserver status shows which nodes can reach each other",
                retry_after_ms=1000,
            )

    @property
    def needed(self) -> bool:
        """Whether the cluster has tokens, so that every call needs one."""
        return bool(self._known)

    def _stands(self, token: str) -> bool:
        return token in self._known if token else not self._known

    def holder(self, authorization: str, host: str) -> Caller:
        """Return the caller that the header `Bearer pst_ID_SECRET` identifies. Raises `Refusal` if it is invalid."""
        _, _, written = authorization.partition(" ")
        kind, _, rest = written.partition("_")
        token, _, secret = rest.partition("_")
        found = self._known.get(token, NOBODY)
        if found is not NOBODY:
            self._guesses.check(host, token)
        same = hmac.compare_digest(hashlib.sha256(secret.encode()).digest(), found.digest)
        if kind != "pst" or found is NOBODY or not same:
            if found is not NOBODY:
                self._guesses.add(host, token)
            problem = "the access token is unknown or was revoked" if written else "no access token was sent"
            raise Refusal(Reason.UNTRUSTED, problem, hint=f"set PARAMSERVER_ACCESS_TOKEN; {_CREATE}")
        self._check_current(found)
        name = f"token {token} ({found.role.name.lower()})"
        return Caller(name, found.role, token, found.models)

    @contextlib.contextmanager
    def running(self, caller: Caller, call: Timeout) -> Iterator[None]:
        """Make the timeout `call` fire when the caller's token expires, is revoked or can no longer be verified."""
        self._running[caller.token].add(call)
        if call.when() is None:
            call.reschedule(self._until(caller.token))
        try:
            yield
        finally:
            calls = self._running[caller.token]
            calls.remove(call)
            if not calls:
                del self._running[caller.token]


def check_settled(wall: ClusterClock) -> None:
    """Raise a retryable `Refusal` until this node has read the clocks of a majority of the nodes."""
    if not wall.settled:
        raise Refusal(
            Reason.NOT_READY,
            "this server has not yet compared its clock with a majority of the nodes, which token expiry depends on",
            retry_after_ms=200,
        )


def first_ended(tokens: Iterable[AccessToken], now_s: float) -> AccessToken | None:
    """Return the token that expired first, or None if no token has expired."""
    return min((one for one in tokens if 0 < one.ends_s <= now_s), key=lambda one: one.ends_s, default=None)
