"""The access tokens of the cluster, as this node was told, and who shows one.

Owns how a token is written and compared, and the calls that run under each, which end with it. Invariants: a secret is
kept nowhere and never logged; it is compared in constant time, and guesses are counted; while the cluster has no token
everybody may do everything, as if there were none. On the event loop. Must not know: what a role may do.
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import time
from asyncio import Timeout, get_running_loop
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from fnmatch import fnmatchcase

from paramserver.consensus.core.dataclass import dataclass
from paramserver.server.catalogue.state import AccessToken, Role
from paramserver.wire.errors import Reason, Refusal
from paramserver.wire.spec import composed

NOBODY = AccessToken("", bytes(32), Role.READER)
"""Compared with where there is no token of that id, which then takes as long."""
GUESSES_MAX = 10
GUESSES_S = 60.0
GUESSERS_MAX = 1024
_CREATE = "an admin makes one: paramserver token create"


@dataclass(frozen=True, slots=True)
class Caller:
    """`name`: for people. `token`: under which the call runs; empty: none. `models`: a pattern; empty: all."""

    name: str
    role: Role
    token: str = ""
    models: str = ""
    left_s: float | None = None
    """Until the token ends."""


CALLER: ContextVar[Caller | None] = ContextVar("caller", default=None)
"""Of the call that is being served."""


def limited() -> bool:
    """Whether this call may touch only some models."""
    caller = CALLER.get()
    return caller is not None and bool(caller.models)


def check_model(name: str | None) -> None:
    """Raises `Refusal` if this call may not touch the model; None: it is not known here."""
    caller = CALLER.get()
    if caller is None or not caller.models:
        return
    # The weights of a published version are a model called NAME@VERSION.
    if name is not None:
        wanted, pattern = composed(name), composed(caller.models)
        if any(fnmatchcase(one, pattern) for one in (wanted, wanted.rpartition("@")[0])):
            return
    if name is None:
        raise Refusal(Reason.NOT_READY, "this server does not know the model yet", retry_after_ms=50)
    raise Refusal(Reason.FORBIDDEN, f"{caller.name} is for models called {caller.models}, and not for {name!r}")


class Guesses:
    """Counts wrong secrets, by the host that shows them and the token that they are shown for: after GUESSES_MAX that
    host is not listened to about that token until GUESSES_S have passed."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._wrong: dict[tuple[str, str], tuple[int, float]] = {}
        """How many, and when they are forgotten."""

    def check(self, host: str, token: str) -> None:
        """Raises `Refusal`."""
        count, until_s = self._wrong.get((host, token), (0, 0.0))
        left_s = until_s - self._clock()
        if count >= GUESSES_MAX and left_s > 0:
            problem = f"{host} showed {count} wrong secrets for token {token}; it may try again in {left_s:.0f} s"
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
    """`trust_s`: how long tokens hold without word from group 0's leader, which may have revoked them; 0: for ever."""

    def __init__(self, clock: Callable[[], float] = time.monotonic, trust_s: float = 0.0) -> None:
        self._clock = clock
        self._trust_s = trust_s
        self._heard_s = clock()
        self._repeats = False
        self._known: Mapping[str, AccessToken] = {}
        self._guesses = Guesses(clock)
        self._running: defaultdict[str, dict[Timeout, float | None]] = defaultdict(dict)
        """By token: what ends the calls that run under it, and when on the loop's clock the token does."""

    def told(self, tokens: Iterable[AccessToken], repeats: bool = True) -> None:
        """All there are. Calls under others end. `repeats`: this is told again every few seconds, unlike by servers of
        before, whose silence means nothing."""
        self._repeats = repeats
        self._known = {one.token: one for one in tokens}
        self._heard_s = self._clock()
        for token, calls in self._running.items():
            stands = self._stands(token)
            for call, end_s in calls.items():
                if not call.expired():  # otherwise it is ending already
                    call.reschedule(self._until(token, end_s) if stands else get_running_loop().time())

    def _until(self, token: str, end_s: float | None) -> float | None:
        """When a call under that token ends unless there is word again. None: never."""
        if not (token and self._trust_s and self._repeats):
            return end_s
        trusted_s = get_running_loop().time() + max(0.0, self._heard_s + self._trust_s - self._clock())
        return trusted_s if end_s is None else min(trusted_s, end_s)

    def check_word(self) -> None:
        """Raises `Refusal` if nobody has said for too long which tokens hold. Other nodes may know."""
        silent_s = self._clock() - self._heard_s
        if self._trust_s and self._repeats and silent_s >= self._trust_s:
            raise Refusal(
                Reason.NOT_READY,
                f"this server has not heard from group 0 for {silent_s:.0f} s, and cannot tell whether the token holds",
                hint="other servers may know; paramserver status says who reaches whom",
                retry_after_ms=1000,
            )

    @property
    def needed(self) -> bool:
        """The cluster has some."""
        return bool(self._known)

    def _stands(self, token: str) -> bool:
        return token in self._known if token else not self._known

    def holder(self, authorization: str, host: str) -> Caller:
        """Of "Bearer pst_ID_SECRET", shown from `host`. Raises `Refusal`."""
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
            problem = "this token is not known here, or was revoked" if written else "the caller shows no token"
            raise Refusal(Reason.UNTRUSTED, problem, hint=f"set PARAMSERVER_ACCESS_TOKEN; {_CREATE}")
        left_s = found.ends_s - time.time() if found.ends_s else None
        if left_s is not None and left_s <= 0:
            raise Refusal(Reason.UNTRUSTED, f"token {token} has ended", hint=_CREATE)
        self.check_word()
        name = f"token {token} ({found.role.name.lower()})"
        return Caller(name, found.role, token, found.models, left_s)

    @contextlib.contextmanager
    def running(self, caller: Caller, call: Timeout) -> Iterator[None]:
        """`call` ends when the caller's token does, or is trusted no more."""
        end_s = call.when()
        self._running[caller.token][call] = end_s
        call.reschedule(self._until(caller.token, end_s))
        try:
            yield
        finally:
            calls = self._running[caller.token]
            del calls[call]
            if not calls:
                del self._running[caller.token]


def ends_s(life_s: int) -> int:
    """When a token ends that is made now; 0: never."""
    return round(time.time()) + life_s if life_s else 0


def first_ended(tokens: Iterable[AccessToken]) -> AccessToken | None:
    """Of those that nobody can use any more. None: there is none."""
    now_s = time.time()
    return min((one for one in tokens if 0 < one.ends_s <= now_s), key=lambda one: one.ends_s, default=None)
