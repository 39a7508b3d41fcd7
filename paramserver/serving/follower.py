"""Receives new versions of published weights on background threads, and tracks how stale the served version is.

One thread receives versions. A second thread checks that the client still works, and replaces the client if the cluster
has changed. That happens after a restore from backup, when the servers at the same addresses form a different cluster.

Staleness is reset only when a version arrives or the servers confirm that the served version is the newest.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable

from paramserver.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    ParameterServerError,
    Unavailable,
)
from paramserver.serving.replica import LoadedVersions
from paramserver.serving.rows import RowAccess
from paramserver.worker.api.client.client import Client
from paramserver.worker.publish.subscriber import Subscriber

log = logging.getLogger(__name__)

CHECK_S = 2.0
"""The interval between checks of the connection, and between attempts after an error."""
PAUSE_S_MAX = 1.0
"""The longest pause between two versions of a trained model, whose every push would otherwise load a new predictor."""


class VersionFollower:
    def __init__(
        self,
        name: str,
        replicas: LoadedVersions,
        client: Client,
        connect: Callable[[], Client],
        tls_problem: Callable[[], str],
        subscribe: Callable[[Client, str], Subscriber] = Subscriber,
        *,
        refresh_s: float = PAUSE_S_MAX,
        allow_stale: bool = False,
    ) -> None:
        """`connect` opens another client. `tls_problem` returns why TLS fails with every server, or an empty string."""
        self._pause_s = min(refresh_s, PAUSE_S_MAX)
        self._rows = RowAccess(allow_stale=allow_stale, timeout_s=client.timeout)
        self._name = name
        self._replicas = replicas
        self._client = client
        self._subscribe = subscribe
        self._subscriber = self._new_subscriber(client)
        self._connect = connect
        self._tls_problem = tls_problem
        self._fresh_s = time.monotonic()
        self._rejected = ""
        self._pull_failed = ""
        self._logged = ""
        self._ended = threading.Event()
        self._receiver = self._new_receiver()

    def start(self) -> None:
        self._receiver.start()
        threading.Thread(target=self._watch, name="connection check", daemon=True).start()
        threading.Thread(target=self._rows.watch, args=(self._ended,), name="row check", daemon=True).start()

    def end(self) -> None:
        self._ended.set()
        self._client.close()

    @property
    def staleness_s(self) -> float:
        """Seconds since the served version and its rows were last known to be the newest."""
        return max(time.monotonic() - self._fresh_s, self._rows.staleness_s)

    @property
    def outage(self) -> str:
        """The reason why requests that need rows fail now, or an empty string."""
        return self._rows.outage

    @property
    def problem(self) -> str:
        """The reason why no version can arrive although the servers are running.

        It is empty if there is no problem, or if the servers are only unreachable.
        """
        return self._rejected or self._pull_failed or (self._replicas.problem if self._replicas.rows_lost else "")

    @property
    def lag(self) -> float:
        """The number of versions between the served one and the newest; NaN if the servers do not respond."""
        try:
            behind = self._subscriber.lag
        except ParameterServerError:
            return math.nan
        serving = self._replicas.serving
        if serving is None or self._replicas.current:
            return behind
        return behind + max(1, self._replicas.pulled - serving.version)

    # --- receiving versions

    def _new_subscriber(self, client: Client) -> Subscriber:
        subscriber = self._subscribe(client, self._name)
        subscriber._tables.read_rows = self._rows.read
        return subscriber

    def _new_receiver(self) -> threading.Thread:
        return threading.Thread(target=self._receive, args=(self._subscriber,), name="newest weights", daemon=True)

    def _receive(self, subscriber: Subscriber) -> None:
        while True:
            try:
                if self._rows.allow_stale and self._replicas.serving is None:
                    self._start_unconfirmed(subscriber)
                for weights in subscriber.follow():
                    self._rows.use(subscriber._tables.cached_model if weights.tables else None, confirmed=True)
                    self._replicas.take(weights)
                    del weights  # If the version was rejected, this variable must not keep it in memory.
                    self._caught_up()
                    if subscriber._trained:
                        self._ended.wait(self._pause_s)
            except Exception as error:  # Retry even after a MemoryError, because the next version may fit.
                if self._ended.is_set() or subscriber is not self._subscriber:
                    return
                failed = f"{type(error).__name__}: {error}"
                if not self._pull_failed:
                    log.warning("cannot pull %r, retrying: %s", self._name, failed)
                self._pull_failed = failed
                self._ended.wait(CHECK_S)

    def _start_unconfirmed(self, subscriber: Subscriber) -> None:
        """Load a first version that needs no majority. Its age is unknown until a confirmed version follows."""
        try:
            weights, _ = subscriber._pull_from_any_replica()
        except NotFound, FailedPrecondition, InvalidArgument:
            return  # The name is not that of one trained model, or not yet.
        self._fresh_s, self._pull_failed = -math.inf, ""
        self._rows.use(subscriber._tables.cached_model, confirmed=False)
        self._replicas.take(weights)

    def _caught_up(self) -> None:
        self._rejected = self._pull_failed = ""
        if self._replicas.current:
            self._fresh_s = time.monotonic()

    # --- checking the connection

    def _watch(self) -> None:
        while not self._ended.wait(CHECK_S):
            if self.staleness_s < CHECK_S and self._replicas.current and not self._logged:
                continue  # a version has just arrived
            error = self._check()
            if error is not None and self._replicas.serving is not None and not self._ended.is_set():
                if self._logged != type(error).__name__:
                    log.warning("cannot follow %r, so the served version may be stale: %s", self._name, error)
                self._logged = type(error).__name__
            elif error is None and self._logged:
                log.info("following %r again", self._name)
                self._logged = ""

    def _check(self) -> ParameterServerError | None:
        """Ask the servers for the newest version. Returns the error if that failed."""
        try:
            behind = self._subscriber.lag
        except NotFound as error:
            self._rejected = error.cause
            return error
        except ParameterServerError as error:
            outage = isinstance(error, Unavailable | DeadlineExceeded)
            self._rejected = self._tls_problem() if outage else str(error)
            self._reconnect()
            return error
        self._rejected = ""
        if not behind:
            self._caught_up()
        return None

    def _reconnect(self) -> None:
        """Open a new client, and switch to it if the servers now form a different cluster.

        If the cluster is the same, keep the current client, which reconnects automatically.
        """
        if self._ended.is_set():
            return
        with contextlib.suppress(ParameterServerError), contextlib.ExitStack() as unused:
            client = unused.enter_context(self._connect())
            if self._ended.is_set() or client._cluster.metadata() == self._client._cluster.metadata():
                return
            unused.pop_all()
            log.warning("reconnected to cluster %s; serving the newest version of %r there", client.cluster, self._name)
            before, self._client, self._subscriber = self._client, client, self._new_subscriber(client)
            before.close()
            self._receiver.join()
            self._receiver = self._new_receiver()
            self._receiver.start()
