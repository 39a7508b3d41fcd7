"""The HTTP service that responds to `POST /predict` with the newest version of published weights.

This module defines the endpoints and the order of startup and shutdown. The handlers run on the event loop, and
predictions run in a thread pool.

Every accepted request gets a response, even during shutdown, unless its client disconnected while it was queued. A 4xx
status always means that the request is at fault.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import math
import signal
import socket
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NoReturn

from paramserver.consensus.transport.addresses import split
from paramserver.errors import Closed, DeadlineExceeded, InvalidArgument, Unavailable
from paramserver.http import Answer, HttpServer, client_left, said
from paramserver.serving.figures import CONTENT_TYPE, Figures
from paramserver.serving.predictors import Maker, MissingTensor
from paramserver.serving.replica import LoadedVersion, LoadedVersions, PredictorFailed, PredictorUnavailable
from paramserver.serving.sources import Source
from paramserver.text import escape

log = logging.getLogger(__name__)

CONNECTIONS_MAX = 1024
FIRST_S = 5.0
"""How long a request waits for the first version."""
LAG_S = 2.0
"""How long a metrics scrape waits for the servers to report the newest version."""
GRACE_S = 5.0
"""If the servers reject this process, /readyz fails once the served version has been stale for this long."""
SENTENCE_MAX = 1000
OF_INPUTS = (ValueError, TypeError, LookupError, InvalidArgument)
"""The errors that a predictor raises for inputs of the wrong shape or type. Any other error counts as a bug in the
predictor.
"""


class Service:
    def __init__(
        self,
        name: str,
        make: Maker,
        address: str,
        *,
        threads: int,
        request_bytes_max: int,
        staleness_s_max: float | None = None,
        hosts: Iterable[str] = (),
    ) -> None:
        """Bind the address. Raises OSError.

        /readyz fails whenever the staleness exceeds `staleness_s_max`. `hosts` are further names of this service.
        """
        self._name = name
        self._make = make
        self._staleness_s_max = staleness_s_max or math.inf
        self._replicas: LoadedVersions | None = None
        self._follower: Source | None = None
        self._threads = threads
        self._pending = 0
        """The number of requests that are running or queued."""
        self._there = asyncio.Event()
        """Set when the attempt to load the first version has finished."""
        self._figures = Figures(name)
        self._predicting = ThreadPoolExecutor(threads, "predict")
        self._asking = ThreadPoolExecutor(1, "lag")
        self._lag: asyncio.Future[float] | None = None
        """The latest query for the lag. A query that an earlier scrape started may still be running."""
        self._server = HttpServer(
            {"/healthz": self._lives, "/readyz": self._ready, "/metrics": self._series},
            {"/predict": self._predict},
            connections_max=CONNECTIONS_MAX,
            body_bytes_max=request_bytes_max,
            names={name.lower() for name in (socket.gethostname(), split(address)[0], *hosts)},
            hint="use its IP address, or start it with that name in --allow-host",
        )
        self._server.bind(address)

    async def run(self, follow: Callable[[LoadedVersions], Source], ready: Callable[[LoadedVersion], None]) -> None:
        """Serve until SIGTERM or SIGINT. `follow` creates the source of versions. `ready` is called once, with the
        first loaded version. Raises PredictorUnavailable.
        """
        loop = asyncio.get_running_loop()
        stop = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, stop.set)
        first: asyncio.Future[LoadedVersion] = loop.create_future()

        def told(news: LoadedVersion | PredictorUnavailable) -> None:
            self._there.set()
            if first.done():
                return
            if isinstance(news, PredictorUnavailable):
                first.set_exception(news)
            else:
                first.set_result(news)

        def tell(news: LoadedVersion | PredictorUnavailable) -> None:
            loop.call_soon_threadsafe(told, news)

        self._replicas = LoadedVersions(self._name, self._make, tell)
        self._follower = follow(self._replicas)
        await self._server.start()
        self._follower.start()
        stopping = asyncio.create_task(stop.wait())
        try:
            either: tuple[asyncio.Future[Any], ...] = (first, stopping)
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if first.done():
                ready(first.result())
                await stopping
            log.info("shutting down: accepting no new connections, and finishing the requests in progress")
            await self._server.finish()
        finally:
            stopping.cancel()
            self._follower.end()
            self._server.close()
            self._predicting.shutdown(wait=False, cancel_futures=True)
            self._asking.shutdown(wait=False, cancel_futures=True)

    @property
    def _replica(self) -> LoadedVersion | None:
        return self._replicas.serving if self._replicas is not None else None

    # --- endpoints

    async def _lives(self) -> Answer:
        return said(200, "alive")

    async def _ready(self) -> Answer:
        if self._replicas is None or self._follower is None or (replica := self._replica) is None:
            return said(503, f"no version of {self._name!r} has been loaded yet")
        served, staleness_s = f"version {replica.version}, epoch {replica.epoch}", self._follower.staleness_s
        if outage := self._follower.outage:
            return said(503, f"cannot read rows: {served}: {escape(outage, SENTENCE_MAX)}")
        problem = self._follower.problem
        if staleness_s > self._staleness_s_max or (problem and staleness_s > GRACE_S):
            cause = problem or self._replicas.problem or "the servers are unreachable or slow"
            duration = f"{staleness_s:.0f} s" if math.isfinite(staleness_s) else "an unknown time"
            return said(503, f"stale for {duration}: {served}: {escape(cause, SENTENCE_MAX)}")
        return said(200, f"ready: {served}")

    async def _series(self) -> Answer:
        assert self._follower is not None
        follower = self._follower
        if self._lag is None or self._lag.done():
            self._lag = asyncio.get_running_loop().run_in_executor(self._asking, lambda: follower.lag)
        done, _ = await asyncio.wait([self._lag], timeout=LAG_S)
        lag = self._lag.result() if done else math.nan
        return Answer(self._figures.text(self._replica, lag, follower.staleness_s), content_type=CONTENT_TYPE)

    async def _predict(self, body: bytes) -> Answer:
        if not self._there.is_set():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._there.wait(), FIRST_S)
        begun = time.monotonic()
        # A client that has only half-closed its connection looks disconnected, although it still waits for the
        # response. So check for a disconnect only if all threads are busy and the request has to queue.
        left = client_left.get() if self._pending >= self._threads else None
        self._pending += 1
        try:
            answer = await asyncio.get_running_loop().run_in_executor(self._predicting, self._answer, body, left)
        finally:
            self._pending -= 1
        self._figures.answered(answer.status, time.monotonic() - begun)
        return answer

    def _answer(self, body: bytes, left: Callable[[], bool] | None) -> Answer:
        if left is not None and left():
            return said(499, "the request was dropped, because the client closed the connection while it was queued")
        if self._replicas is None or self._replica is None:
            return said(503, f"no version of {self._name!r} has been loaded yet", **{"Retry-After": "1"})
        try:
            replica, predictions = self._replicas.predict(partial(json.loads, body, parse_constant=_no_constant))
        except PredictorFailed as failed:
            return _failure(failed.replica, failed.error)
        except (ValueError, RecursionError) as error:
            return said(400, f"expected JSON: {escape(error, SENTENCE_MAX)}")
        answer = {"version": replica.version, "epoch": replica.epoch, "predictions": predictions}
        try:
            text = json.dumps(answer, default=_plain, allow_nan=False)
        except (TypeError, ValueError, RecursionError) as error:
            cause = f"the prediction cannot be encoded as JSON: {escape(error, SENTENCE_MAX)}"
            log.error("version %d: %s", replica.version, cause)
            return said(500, cause)
        return Answer(text.encode(), content_type="application/json")


def _failure(replica: LoadedVersion, error: BaseException) -> Answer:
    if isinstance(error, Closed | DeadlineExceeded | Unavailable):
        return said(503, f"cannot read from the servers: {escape(error, SENTENCE_MAX)}", **{"Retry-After": "1"})
    if isinstance(error, OF_INPUTS) and not isinstance(error, MissingTensor):
        kind = "" if isinstance(error, ValueError) else f"{type(error).__name__}: "
        return said(400, escape(f"{kind}{error}", SENTENCE_MAX) or "the predictor rejected the input")
    log.error("the predictor failed with version %d", replica.version, exc_info=error)
    return said(500, f"the predictor failed with {type(error).__name__}; see the server's log")


def _no_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a valid JSON number")


def _plain(value: Any) -> Any:
    """Convert an array or scalar that has `tolist`, such as a NumPy array, to JSON types."""
    if not hasattr(value, "tolist"):
        raise TypeError(f"{type(value).__name__} is not a JSON type")
    return value.tolist()
