"""Implements `Client.lock` and `Client.barrier`.

This module checks the arguments, and then runs the protocol in `cluster/locks.py` on the client's thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import secrets
import threading
from types import TracebackType

from paramserver.errors import (
    Cancelled,
    Closed,
    DeadlineExceeded,
    FailedPrecondition,
    InvalidArgument,
    LockLost,
)
from paramserver.wire.locks import LEASE_MS_MAX, LEASE_MS_MIN, PARTIES_MAX, PARTY_BYTES
from paramserver.worker.api.arguments import check_version
from paramserver.worker.cluster.catalogue import METADATA_ONLY, Catalogue, Description
from paramserver.worker.cluster.locks import Claim, Party
from paramserver.worker.concurrency.calls import Calls
from paramserver.worker.concurrency.futures import Future, settled
from paramserver.worker.transport.retry import CLOSE_TIMEOUT_S, TIMEOUT_S_MAX, check_timeout
from paramserver.worker.types.spec import check_name

log = logging.getLogger("paramserver")

JOBLESS_MAX = 16
"""How many barriers a client remembers until it opens a model. Earlier ones belong to no job."""


class _Lock:
    """The base class of the blocking lock and the asyncio lock."""

    def __init__(self, client: ClientLocks, name: str, lease: float | None, timeout: float | None) -> None:
        client._calls.check()
        check_name("name", name)
        least, most = LEASE_MS_MIN / 1000, LEASE_MS_MAX / 1000
        number = isinstance(lease, int | float) and not isinstance(lease, bool)
        if lease is not None and not (number and least <= lease <= most):
            raise InvalidArgument(f"lock {name!r}: lease of {lease!r} s", f"expected {least:g} to {most:g} seconds")
        if isinstance(timeout, int | float) and not timeout >= 0:
            hint = "pass math.inf to wait without a limit, or 0 to acquire the lock only if it is free"
            raise InvalidArgument(f"lock {name!r}: timeout of {timeout!r} s", hint)
        if timeout not in (None, 0, math.inf) or isinstance(timeout, bool):
            check_timeout(timeout, f"lock {name!r}")
        self.name = name
        self._client = client
        self._calls = client._calls
        self._lease_ms = round((lease or 0) * 1000)
        self._timeout = timeout
        self._in_use = threading.Lock()
        self._claim: Claim | None = None
        self._token = 0

    @property
    def token(self) -> int:
        """The fencing token, which is higher than the token of every earlier holder of this lock.

        It stays readable after a release or loss. It raises `FailedPrecondition` before the first acquisition.
        """
        if not self._token:
            raise FailedPrecondition(f"lock {self.name!r} has no token yet", "enter it with `with`, or call acquire()")
        return self._token

    @property
    def lease(self) -> float:
        """The lease of the current acquisition in seconds, or 0 if there is none."""
        claim = self._claim
        return claim.lease_s if claim is not None else 0.0

    @property
    def remaining(self) -> float:
        """The seconds left on the lease, or 0 if the lock is not held.

        The lock stays held for this long even if no further renewal succeeds.
        """
        claim = self._claim
        usable = self._calls.own_process and not self._calls.closed
        return claim.remaining_s() if claim is not None and usable else 0.0

    @property
    def held(self) -> bool:
        """Whether this object holds the lock. It becomes False before another client can acquire the lock."""
        return self.remaining > 0

    def check(self) -> None:
        """Verify that the lock is still held, without contacting a server.

        Raises:
            LockLost: The lease expired, or the client was closed.
            FailedPrecondition: The lock was not acquired, or was released.
        """
        self._calls.check_process()
        claim = self._claim
        if claim is None:
            raise FailedPrecondition(f"lock {self.name!r} is not held", "enter it with `with`, or call acquire()")
        if not self.held:
            why = claim.lost or ("the client was closed" if self._calls.closed else claim.expiry())
            raise LockLost(
                f"lock {self.name!r} was lost, and token {claim.token} is stale: {why}",
                "another client may hold it; stop the work, acquire the lock again, and consider a longer lease",
            )

    def _patience(self, blocking: bool, timeout: float | None) -> float | None:
        """Return how many seconds `acquire` waits before it returns False.

        None means that the timeout of `Client.lock` applies instead, and that exceeding it raises an error.
        """
        if not isinstance(blocking, int) or blocking not in (0, 1):
            raise InvalidArgument(f"lock {self.name!r}: blocking={blocking!r}", "pass seconds as timeout=")
        if not blocking and timeout not in (None, -1):
            raise InvalidArgument(f"lock {self.name!r}: a timeout with blocking=False", "pass only one of them")
        if timeout not in (None, -1, 0, math.inf) or isinstance(timeout, bool):
            check_timeout(timeout, f"lock {self.name!r}")
        return 0 if not blocking else math.inf if timeout == -1 else timeout

    def _begin(self, patience_s: float | None) -> Claim:
        self._calls.check()
        if not self._in_use.acquire(blocking=False):
            raise FailedPrecondition(
                f"this object already holds or waits for lock {self.name!r}",
                "locks are not reentrant; release it first, and call client.lock() in each thread or task",
            )
        if patience_s is None:
            patience_s = 0 if self._timeout == 0 else math.inf
        return Claim(self._client._catalogue, self.name, self._lease_ms, patience_s=patience_s)

    def _start_wait(self, claim: Claim, patience_s: float | None) -> Future[None]:
        async def work() -> None:
            self._client._remember(claim)
            await claim.granted()

        # `acquire` may return False only if the servers report that another client holds the lock. Extend the wait by
        # the client's timeout, so that their response has time to arrive.
        timeout = self._timeout if patience_s is None else patience_s + self._calls.timeout_s
        timeout = min(timeout, TIMEOUT_S_MAX) if timeout else None
        return self._calls.start(work(), timeout, f"acquiring lock {self.name!r}", claim.why, groups=METADATA_ONLY)

    def _waits_again(self, claim: Claim, patience_s: float | None, error: DeadlineExceeded) -> bool:
        """Handle a timeout. Return True to keep waiting, return False to give up, or raise `error`."""
        if (self._timeout if patience_s is None else patience_s) == math.inf:
            return True
        if patience_s is not None and claim.busy:
            return False
        if error.why and error.why == claim.queued_behind:
            error.hint = "wait longer with a higher timeout; `paramserver locks` lists holders and waiters"
            error.args = (f"{error.cause}; {error.hint}",)
        raise error

    def _give_up(self, claim: Claim) -> None:
        self._calls.thread.call_soon(claim.abandon)
        self._in_use.release()

    def _start_release(self) -> tuple[Future[None] | None, LockLost | None]:
        """Start releasing the lock. Return the future of the release, and the error to raise afterwards, if any."""
        claim, lost = self._claim, None
        if claim is None or not self._calls.own_process:
            return None, None
        try:
            self.check()
        except LockLost as error:
            lost = error
        self._claim = None
        self._give_up(claim)
        with contextlib.suppress(Closed):
            wait_s = min(claim.lease_s, CLOSE_TIMEOUT_S if lost else float(self._calls.timeout_s))
            return self._calls.start(claim.release(), wait_s, f"releasing lock {self.name!r}"), lost
        return None, lost


class Lock(_Lock):
    """A distributed lock, as returned by [`Client.lock`][paramserver.Client.lock]. Use it as a context manager.

    The client renews the lease in the background. The lock is not reentrant, and each thread needs its own object.
    Leaving the `with` block raises `LockLost` if the lock was lost, unless another exception is already propagating.

    Examples:
        ```python
        with client.lock("export") as lock:
            storage.write(data, fencing_token=lock.token)
        ```
    """

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        """Wait for the lock. Waiters are served in order. A timeout or Ctrl-C gives up the place in the queue.

        The arguments work as those of `threading.Lock.acquire`, and replace the timeout given to `Client.lock`.

        Args:
            blocking: If False, acquire the lock only if it is free.
            timeout: Seconds to wait for another holder. With -1, the wait is unlimited.

        Returns:
            True if the lock was acquired. False if another client holds it, and you passed `blocking=False` or
            `timeout`.

        Raises:
            DeadlineExceeded: The servers did not respond, or the timeout given to `Client.lock` expired. If another
                client holds the lock, the message names that client.
            FailedPrecondition: This object is in use, the access token forbids the name, or the lease is too short for
                the round trip to the servers.
            ResourceExhausted: The cluster has 2,048 holders and waiters.
        """
        claim = self._begin(patience_s := self._patience(blocking, timeout))
        try:
            while True:
                try:
                    self._calls.result(self._start_wait(claim, patience_s))
                    self._claim, self._token = claim, claim.token
                    return True
                except DeadlineExceeded as error:
                    if not self._waits_again(claim, patience_s, error):
                        return False
        finally:
            if self._claim is not claim:
                self._give_up(claim)

    def release(self) -> None:
        """Release the lock, if it was acquired. If the servers are unreachable, its lease expires instead.

        Raises:
            LockLost: The lock was lost before this call.
        """
        releasing, lost = self._start_release()
        if releasing is not None:
            with contextlib.suppress(DeadlineExceeded, Cancelled):
                self._calls.result(releasing)
        if lost is not None:
            raise lost

    def __enter__(self) -> Lock:
        self.acquire()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with contextlib.suppress(*([LockLost] if kind else [])):
            self.release()


class AsyncLock(_Lock):
    """The asyncio version of [`paramserver.Lock`][]. Enter it with `async with`."""

    async def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        """Wait for the lock. Cancellation gives up the place in the queue.

        It has the same arguments and result as [`paramserver.Lock.acquire`][], and raises the same errors.
        """
        claim = self._begin(patience_s := self._patience(blocking, timeout))
        try:
            while True:
                try:
                    await settled(self._start_wait(claim, patience_s))
                    self._claim, self._token = claim, claim.token
                    return True
                except DeadlineExceeded as error:
                    if not self._waits_again(claim, patience_s, error):
                        return False
        finally:
            if self._claim is not claim:
                self._give_up(claim)

    async def release(self) -> None:
        """Release the lock. The release continues in the background if this call is cancelled.

        It raises the same errors as [`paramserver.Lock.release`][].
        """
        releasing, lost = self._start_release()
        if releasing is not None:
            with contextlib.suppress(DeadlineExceeded, Cancelled):
                await settled(releasing)
        if lost is not None:
            raise lost

    async def __aenter__(self) -> AsyncLock:
        await self.acquire()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with contextlib.suppress(*([LockLost] if kind else [])):
            await self.release()


class ClientLocks:
    """The part of `Client` that deals with locks and barriers."""

    _calls: Calls
    _catalogue: Catalogue
    _claims: frozenset[Claim] = frozenset()
    _repeated: frozenset[str] = frozenset()
    """The barriers for which this client has already logged the "already passed" warning."""
    _job = 0
    """The ID of the newest model that this client has opened for training, or of its origin (L5 one-job)."""
    _jobless: tuple[tuple[str, Party], ...] = ()
    """The latest barriers that this client has passed before it had a job."""

    def lock(self, name: str, *, lease: float | None = None, timeout: float | None = None) -> Lock:
        """Return a distributed lock. Acquire it with `with` or `Lock.acquire`.

        Args:
            name: 1 to 200 printable characters. Locks, barriers and models have separate namespaces.
            lease: The lease in seconds, from 0.1 to 3,600. If this process stops responding for that long, it loses the
                lock. The default is the servers' `--lease-ms`.
            timeout: Seconds to wait for the lock. With 0 it is acquired only if it is free, and with `math.inf` the
                wait is unlimited. The default is the client's timeout.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        return Lock(self, name, lease, timeout)

    def barrier(self, name: str, *, parties: int, step: int, timeout: float | None = None) -> bool:
        """Wait until `parties` callers have reached this step of the barrier, or a later one.

        A process that dies and restarts counts once. If the barrier has already passed this step or a later one, the
        call returns immediately. That holds only within one job, which the servers recognize by the model that its
        clients train. A job that starts over with a new model waits again. A job without a model needs its own barrier
        name.

        Args:
            name: 1 to 200 printable characters.
            parties: The number of callers, from 1 to 1,024. All callers must pass the same number.
            step: A number that rises with each use of the barrier, such as the training step.
            timeout: Seconds. The default is the client's timeout. After a timeout you can repeat the call.

        Returns:
            True if this call took part, and False if the barrier had already passed.

        Raises:
            InvalidArgument: An argument is invalid.
            FailedPrecondition: The callers disagree about `parties`, or the access token forbids the name.
            DeadlineExceeded: Too few parties arrived. The message lists those that did.
            ResourceExhausted: 2,048 parties are waiting in the cluster.
        """
        return self._calls.result(self._start_barrier(name, parties, step, timeout))

    async def _join_job(self, model: Description) -> None:
        """Record that this client trains `model`. The barriers that it has passed so far belong to the same job."""
        self._job = max(self._job, model.origin or model.model)
        for _, party in self._jobless:
            await party.adopt(self._job)
        self._jobless = ()

    def _start_barrier(self, name: str, parties: int, step: int, timeout: float | None) -> Future[bool]:
        self._calls.check()
        check_name("name", name)
        check_version("step", step)
        if isinstance(parties, bool) or not isinstance(parties, int) or not 1 <= parties <= PARTIES_MAX:
            raise InvalidArgument(f"parties {parties!r}", f"expected a whole number from 1 to {PARTIES_MAX}")
        identity = secrets.token_bytes(PARTY_BYTES)
        party = Party(self._catalogue, name, parties=parties, step=step, party=identity, job=self._job)

        async def work() -> bool:
            took_part = await party.wait()
            if not self._job:
                others = tuple(one for one in self._jobless if one[0] != name)
                self._jobless = (*others, (name, party))[-JOBLESS_MAX:]
            if not took_part and name not in self._repeated:
                self._repeated |= {name}
                log.warning(
                    "barrier %r has already passed step %d, so this call does not wait; that is expected after a "
                    "restart, but a new run needs a new model or a new barrier name",
                    name,
                    step,
                )
            return took_part

        return self._calls.start(work(), timeout, f"step {step} of barrier {name!r}", party.why, groups=METADATA_ONLY)

    def _remember(self, claim: Claim) -> None:
        """Track a claim so that closing the client releases it. This runs on the client's thread."""
        self._claims = frozenset([claim, *(one for one in self._claims if one.task and not one.task.done())])

    def _release_locks(self) -> None:
        """Release all locks and leave all queues, when the client closes."""

        async def work() -> None:
            await asyncio.gather(*(claim.release() for claim in self._claims))

        if self._claims:
            with contextlib.suppress(DeadlineExceeded):
                self._calls.result(self._calls.start(work(), CLOSE_TIMEOUT_S, "releasing the locks"))
