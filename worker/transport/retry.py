"""Deadlines for API calls, and backoff between their attempts.

Each API call creates one `Budget` (a deadline) and passes it down, so no retry outlives the call.

Backoff delays are randomized, so that ranks that lost the same leader do not all retry at once. An announcement from
the cluster ends a delay early (`Routes.wait_for_news`). Backoff therefore limits the requests to an unresponsive
cluster without slowing down failover.

All retries of a client share one `RetryBudget` (a rate limit), so a client that uses many Raft groups does not flood
the servers.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import random
import re
import time
from collections.abc import Callable, Collection, Hashable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Protocol

from paramserver.common.errors import CLOSED_CAUSE
from paramserver.errors import DeadlineExceeded, InvalidArgument

log = logging.getLogger("paramserver")

JITTER = random.Random()
"""A private generator, so that retries do not change the random numbers that a training script draws."""
os.register_at_fork(after_in_child=JITTER.seed)


class DefaultLimit(float):
    """A timeout that the user did not choose. It does not run while the cluster is closed."""


class DefaultTimeout(DefaultLimit):
    """A `DefaultLimit` that limits the time without progress, and not the total time."""


TIMEOUT_S = DefaultTimeout(30.0)
"""The default timeout of a call."""
PEER_WAIT_S = 3600.0
"""How long a call with a default timeout waits for a rank that holds its lease. This ends a job whose worker hangs."""
TIMEOUT_S_MAX = 86_400.0
"""A longer timeout is rejected as a mistake. To wait longer, repeat the call in a loop."""
CLOSE_TIMEOUT_S = 2.0
"""How long closing a client waits for the cluster to release its ranks. After that, their leases simply expire."""
LOOK_S, LOOKS_TO_LOG, LOOKS_BETWEEN_LOGS = 3.0, 3, 10
"""How often a waiting call checks for progress, and after how many checks it first logs and logs again."""
EARLY_S = 1e-6
"""An event loop rounds the time of a timer. A call that its timer ends this much too early has still timed out."""

CANNOT_REACH = "but this worker cannot reach it"
"""The part of a diagnosis that blames the worker's connection, and not the servers."""

TRANSFERRED: ContextVar[set[Hashable]] = ContextVar("transferred")
"""The blocks that the current call has transferred. A repeated transfer does not count as progress."""


BUDGET: ContextVar[Budget] = ContextVar("budget")
"""The deadline of the current call."""


def time_left_s() -> float:
    """Return the time until the current call's deadline. A task that has outlived its call has no deadline."""
    budget = BUDGET.get(None)
    return math.inf if budget is None or budget.expired else budget.remaining_s


def note_transfer(block: Hashable) -> None:
    TRANSFERRED.get(set()).add(block)


class Recovery(Protocol):
    """What a client knows about a recovery of the servers."""

    def progress(self, groups: Collection[int] | None) -> tuple[float, str]:
        """Return when the recovery of any of these groups last progressed, and how. None means all groups."""

    def closed_s(self) -> float:
        """Return when the servers last reported that the cluster is closed, or minus infinity."""

    def diagnosis(self) -> str:
        """Describe the groups that have no leader, or one that this client cannot reach, if that is known."""

    def ask(self, interval_s: float) -> None:
        """Query the servers in the background, at most once per interval."""


class Peers(Protocol):
    """What a client knows about the ranks for which a call waits."""

    alive_s: float
    """When one of them was last seen to hold its lease, or minus infinity."""


class Budget:
    """The deadline of one API call, on the monotonic clock. Progress and live peers renew a `DefaultTimeout`."""

    __slots__ = (
        "_began_s",
        "_clock",
        "_done",
        "_log_s",
        "_progress_s",
        "advice",
        "groups",
        "peers",
        "recovery",
        "renews",
        "timeout_s",
        "what",
    )

    def __init__(self, timeout_s: float, what: str, clock: Callable[[], float] = time.monotonic) -> None:
        check_timeout(timeout_s, what)
        self.timeout_s = timeout_s
        self.what = what
        self._clock = clock
        self.renews = isinstance(timeout_s, DefaultTimeout)
        self.recovery: Recovery | None = None
        self.peers: Peers | None = None
        self.groups: Collection[int] | None = None
        """The groups whose recovery brings this call nearer to its end, or None if it may need any group."""
        self.advice = ""
        """What else the caller can do after a timeout. It ends the error's hint."""
        self._began_s = self._progress_s = self._log_s = clock()
        self._done = 0

    @property
    def _deadline_s(self) -> float:
        since_s = self._progress_s
        if self.recovery is not None and isinstance(self.timeout_s, DefaultLimit):
            since_s = max(since_s, self.recovery.closed_s())
        if self.recovery is not None and self.renews:
            since_s = max(since_s, self.recovery.progress(self.groups)[0])
        if self.peers is not None and self.renews:
            since_s = max(since_s, min(self.peers.alive_s, since_s + PEER_WAIT_S - self.timeout_s))
        return since_s + self.timeout_s

    @property
    def is_fixed(self) -> bool:
        """Whether nothing can move the deadline."""
        return not self.renews and (self.recovery is None or not isinstance(self.timeout_s, DefaultLimit))

    @property
    def _interval_s(self) -> float:
        return min(LOOK_S, self.timeout_s / 10)

    @property
    def pause_s(self) -> float:
        """How long to wait before calling `continues`."""
        if self.renews:
            return self.part(self._interval_s)
        return self.remaining_s if self.recovery is None else self.part(LOOK_S)

    @property
    def first_pause_s(self) -> float:
        """Like `pause_s`, but cheaper for a call that has just begun."""
        return min(LOOK_S, self.timeout_s / 10) if self.renews else self.pause_s

    def continues(self, done: int, why: Callable[[], str]) -> bool:
        """Check for progress, and return whether to keep waiting. `done` counts the call's own finished work."""
        if not self.renews:
            if self.recovery is None or self.expired:
                return False
            self.recovery.ask(LOOK_S)  # The response renews nothing, but explains the timeout.
            return True
        now_s, text = self._clock(), ""
        waited_s = now_s - self._began_s
        if done != self._done:
            self._done, self._progress_s = done, now_s
            text = f"slow, but progressing: {why() or 'transferring blocks'}" if waited_s >= self.timeout_s else ""
        elif self.recovery is not None:
            self.recovery.ask(self._interval_s)
            recovered_s, recovery = self.recovery.progress(self.groups)
            if now_s - recovered_s < 2 * self._interval_s:
                text = f"waiting for the servers to recover: {recovery}"
        if text and now_s >= self._log_s and waited_s >= LOOKS_TO_LOG * self._interval_s:
            self._log_s = now_s + LOOKS_BETWEEN_LOGS * self._interval_s
            log.warning("after %.0f s, %s is %s", waited_s, self.what, text)
        return not self.expired

    @property
    def remaining_s(self) -> float:
        return max(0.0, self._deadline_s - self._clock())

    @property
    def expired(self) -> bool:
        return self._clock() >= self._deadline_s - EARLY_S

    def part(self, longest_s: float) -> float:
        """Return the timeout for one attempt, which is `longest_s` or the remaining time if that is shorter."""
        return min(longest_s, self.remaining_s)

    def exceeded(self, why: str = "") -> DeadlineExceeded:
        if self.recovery is not None and (diagnosis := self.recovery.diagnosis()) not in why:
            why = f"{why}; {diagnosis}" if why else diagnosis
        since = " of its last progress" * (self._deadline_s > self._began_s + self.timeout_s)
        if self.peers is not None and self.renews and self.peers.alive_s > self._clock() - self.timeout_s:
            cause = f"{self.what} has waited {PEER_WAIT_S:g} s for a worker that holds its lease"
            return DeadlineExceeded(cause, "check whether that worker hangs, or pass a longer timeout", why=why)
        hint = f"{_hint(why)}; {self.advice}" if self.advice else _hint(why)
        return DeadlineExceeded(f"{self.what} was not done within {self.timeout_s:g} s{since}", hint, why=why)

    def check(self, why: str = "") -> None:
        """Raise DeadlineExceeded once the budget is used up."""
        if self.expired:
            raise self.exceeded(why)


def _hint(why: str) -> str:
    """Return the advice for a timeout. It points to the servers unless the call only waited for another worker."""
    if CLOSED_CAUSE in why:
        return "restore or open the cluster; without a timeout of your own, the call waits for that"
    if CANNOT_REACH in why:
        return "check the network and firewall between this worker and that server; you can retry the call"
    if not re.search("unreachable|no leader", why):
        if "has no values yet" in why:
            return "pass initial=, or start the worker that does"
        if re.search("waiting for rank|may not have pushed|had fewer|waits for (more )?member", why):
            return "check that the other workers are running and train for as many steps; you can keep waiting"
    return "check the servers with `paramserver status`; you can retry the call"


def check_timeout(timeout_s: float, what: str) -> None:
    # NaN fails both comparisons.
    number = isinstance(timeout_s, (float, int)) and not isinstance(timeout_s, bool)
    if not number or not 0 < timeout_s <= TIMEOUT_S_MAX:
        raise InvalidArgument(
            f"{what}: timeout of {timeout_s!r} s", f"expected more than 0 and at most {TIMEOUT_S_MAX:g} seconds"
        )


@dataclass(frozen=True, slots=True)
class BackoffOptions:
    """The limits of a backoff.

    The interval doubles from `first_ms` to `most_ms`. Each delay is a random 50% to 100% of the interval.
    """

    first_ms: float = 10.0
    most_ms: float = 250.0

    def validate(self) -> list[str]:
        problems = []
        if not self.first_ms > 0:
            problems.append(f"first_ms {self.first_ms}: expected more than 0")
        if not self.most_ms >= self.first_ms:
            problems.append(f"most_ms {self.most_ms}: expected at least first_ms ({self.first_ms})")
        return problems


RETRIES_PER_S = 50.0
RETRIES_AT_ONCE = 100


class RetryBudget:
    """A token bucket that limits all retries of a client. Use it only on the client's event loop.

    It allows a burst of `at_once` retries, and `per_s` retries per second on average. With the defaults, 100
    simultaneous retries start immediately, the 101st waits 20 ms, and the 102nd waits 40 ms.
    """

    __slots__ = ("_at_once", "_clock", "_left", "_per_s", "_seen_s")

    def __init__(
        self,
        per_s: float = RETRIES_PER_S,
        at_once: int = RETRIES_AT_ONCE,
        clock: Callable[[], float] | None = None,
    ) -> None:
        """`clock` returns seconds, and defaults to the clock of the running event loop."""
        self._per_s = per_s
        self._at_once = at_once
        self._clock = clock or _loop_s
        self._left = float(at_once)
        self._seen_s: float | None = None

    def wait_s(self) -> float:
        """Reserve one retry, and return how many seconds it must wait."""
        now_s = self._clock()
        if self._seen_s is not None:
            self._left = min(float(self._at_once), self._left + (now_s - self._seen_s) * self._per_s)
        self._seen_s = now_s
        self._left -= 1
        return max(0.0, -self._left / self._per_s)


def _loop_s() -> float:
    return asyncio.get_running_loop().time()


class Backoff:
    """The delays between the attempts of one operation. Call `reset()` after a success."""

    __slots__ = ("_budget", "_draw", "_next_ms", "_options")

    def __init__(
        self,
        options: BackoffOptions | None = None,
        draw: Callable[[], float] = JITTER.random,
        budget: RetryBudget | None = None,
    ) -> None:
        """`draw` returns random numbers in [0, 1). `budget` is the client's shared limit on retries."""
        self._options = options or BackoffOptions()
        self._draw = draw
        self._budget = budget
        self._next_ms = self._options.first_ms

    def reset(self) -> None:
        self._next_ms = self._options.first_ms

    def next_s(self, at_least_ms: float = 0.0) -> float:
        """Return the next delay in seconds. It is at least `at_least_ms`, the server's requested delay, plus jitter."""
        wait_ms = self._next_ms * (0.5 + 0.5 * self._draw())
        self._next_ms = min(self._next_ms * 2, self._options.most_ms)
        if at_least_ms > 0:
            wait_ms = max(wait_ms, at_least_ms * (1 + 0.25 * self._draw()))
        wait_s = wait_ms / 1000.0
        return wait_s if self._budget is None else max(wait_s, self._budget.wait_s())
