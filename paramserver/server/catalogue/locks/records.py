"""Defines the replicated state of locks and barriers, and the commands that change it.

A lock is a queue of claims, and the first claim holds the lock (L1 one-holder). A claim gets its fencing token when it
joins the queue, so each holder has a higher token than the previous one (L3 rising-tokens). For a barrier, only the
highest step that was passed is stored, with its job. All values are immutable, and the functions are pure.

Fencing tokens start at the clock, and then only count, because a backup cannot know the tokens that were issued after
it. A fixed gap would repeat tokens when one backup is restored twice. Reading the clock for every token would let one
wrong clock push them years ahead.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import field, replace
from typing import TypeAlias

from paramserver.common.errors import Reason
from paramserver.consensus.core.dataclass import dataclass
from paramserver.server.catalogue.sessions import CommandResult, SessionRecord, refusal

CLAIMS_MAX = 2048
"""The maximum number of holders and waiters, over all locks."""
BARRIERS_MAX = 4096
"""The maximum number of stored barriers. At the limit, the least recently passed barrier is dropped."""
RECORD_BYTES = 512
"""An estimate of the size of one claim or barrier."""


@dataclass(frozen=True, slots=True)
class QueueEntry:
    """A claim in a lock's queue. It stores the client's name and secret digest, so that it can outlive the session."""

    name: str
    token: int
    lease_ms: int
    client: str
    secret_digest: bytes


@dataclass(frozen=True, slots=True)
class AcquireLock:
    """Join the lock's queue. With `if_free`, join only if the queue is empty."""

    name: str
    lease_ms: int
    if_free: bool = False


@dataclass(frozen=True, slots=True)
class EndClaim:
    """Remove a claim that was released or whose lease expired."""

    name: str
    token: int


@dataclass(frozen=True, slots=True)
class RaiseLockToken:
    """Make all later fencing tokens higher than `floor`."""

    floor: int


@dataclass(frozen=True, slots=True)
class PassBarrier:
    """Record a passed step. The same class is the stored record, in which `starts_over` is always false."""

    name: str
    step: int
    parties: int
    job: int = 0
    """The highest `Arrival.job` of the parties."""
    roll: int = 0
    """The roll call number that the parties echoed, or 0 without a job."""
    starts_over: bool = False
    """Whether the stored record belongs to an earlier job, and is replaced even by a lower step."""


LockCommand: TypeAlias = EndClaim | RaiseLockToken | PassBarrier
"""These commands are idempotent, so they need no session."""


@dataclass(frozen=True, slots=True)
class Locks:
    """All locks and barriers.

    `last_token` is 0 until the cluster first uses a lock or barrier. `barriers` is ordered by when each barrier was
    last passed, oldest first.
    """

    last_token: int = 0
    queues: Mapping[str, tuple[QueueEntry, ...]] = field(default_factory=dict)
    barriers: Mapping[str, PassBarrier] = field(default_factory=dict)

    def claims(self) -> Iterator[QueueEntry]:
        return (claim for queue in self.queues.values() for claim in queue)

    def claim(self, name: str, token: int) -> QueueEntry | None:
        return next((one for one in self.queues.get(name, ()) if one.token == token), None)

    def holder(self, name: str) -> QueueEntry | None:
        return next(iter(self.queues.get(name, ())), None)

    def size_bytes(self) -> int:
        return RECORD_BYTES * (sum(map(len, self.queues.values())) + len(self.barriers))


def acquire(locks: Locks, command: AcquireLock, session: SessionRecord) -> tuple[Locks, CommandResult]:
    """Add a claim. The result's value is its fencing token, or 0 if `if_free` is set and the lock is held."""
    queue = locks.queues.get(command.name, ())
    if queue and command.if_free:
        return locks, CommandResult(ok=True)
    if sum(map(len, locks.queues.values())) >= CLAIMS_MAX:
        return locks, refusal(Reason.TOO_LARGE, f"the cluster has {CLAIMS_MAX} lock holders and waiters, its limit")
    claim = QueueEntry(command.name, locks.last_token + 1, command.lease_ms, session.name, session.secret_digest)
    queues = {**locks.queues, command.name: (*queue, claim)}
    return replace(locks, last_token=claim.token, queues=queues), CommandResult(ok=True, value=claim.token)


def change(locks: Locks, command: LockCommand) -> Locks:
    match command:
        case RaiseLockToken(floor):
            return replace(locks, last_token=max(locks.last_token, floor))
        case EndClaim(name, token):
            queues = {**locks.queues, name: tuple(one for one in locks.queues.get(name, ()) if one.token != token)}
            if not queues[name]:
                del queues[name]
            return replace(locks, queues=queues)
        case PassBarrier(name):
            barriers = dict(locks.barriers)
            barriers[name] = _merged(barriers.pop(name, None), command)
            if len(barriers) > BARRIERS_MAX:
                del barriers[next(iter(barriers))]
            return replace(locks, barriers=barriers)


def _merged(earlier: PassBarrier | None, command: PassBarrier) -> PassBarrier:
    if earlier is None or command.starts_over:
        return replace(command, starts_over=False)
    return replace(earlier if earlier.step >= command.step else command, job=max(earlier.job, command.job))
