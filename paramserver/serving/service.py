"""A process that answers `POST /predict` from the newest version of some weights.

Owns its paths, and the order of starting and ending. Invariants: a request that was taken is answered, also when the
process is asked to end; whatever is wrong with a request is said in a line of text, with a status of 4xx. Must not
know: how weights are read, what answers.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import math
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NoReturn

from paramserver.http import Answer, HttpServer, said
from paramserver.serving.figures import CONTENT_TYPE, Figures
from paramserver.serving.predictors import Maker
from paramserver.serving.replica import CannotUse, Newest, Replica
from paramserver.text import escape
from paramserver.worker.client import Client

log = logging.getLogger(__name__)

CONNECTIONS_MAX = 1024
FIRST_S = 5.0
"""How long a request waits for the first version."""
LAG_S = 2.0
"""How long a scrape waits for the servers to say which version is the newest."""
SENTENCE_MAX = 1000
OF_INPUTS = (ValueError, TypeError, LookupError)
"""What a predictor raises for inputs of another shape or type than it expects. All else is a defect of its own."""


class Service:
    def __init__(self, name: str, make: Maker, address: str, *, threads: int, request_bytes_max: int) -> None:
        """Binds the address. Raises OSError."""
        self._name = name
        self._make = make
        self._newest: Newest | None = None
        self._there = asyncio.Event()
        """There is a version."""
        self._figures = Figures(name)
        self._predicting = ThreadPoolExecutor(threads, "predict")
        self._asking = ThreadPoolExecutor(1, "lag")
        self._lag: asyncio.Future[float] | None = None
        """What is being asked of the servers, perhaps since an earlier scrape."""
        self._server = HttpServer(
            {"/healthz": self._lives, "/readyz": self._ready, "/metrics": self._series},
            {"/predict": self._predict},
            connections_max=CONNECTIONS_MAX,
            body_bytes_max=request_bytes_max,
        )
        self._server.bind(address)

    async def run(self, client: Client, ready: Callable[[Replica], None]) -> None:
        """Serve until SIGTERM or SIGINT. `ready` is called once, with the first replica. Raises CannotUse."""
        loop = asyncio.get_running_loop()
        stop = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, stop.set)
        first: asyncio.Future[Replica] = loop.create_future()

        def told(news: Replica | CannotUse) -> None:
            self._there.set()
            if first.done():
                return
            if isinstance(news, CannotUse):
                first.set_exception(news)
            else:
                first.set_result(news)

        def tell(news: Replica | CannotUse) -> None:
            loop.call_soon_threadsafe(told, news)

        self._newest = Newest(client, self._name, self._make, tell)
        await self._server.start()
        self._newest.start()
        stopping = asyncio.create_task(stop.wait())
        try:
            either: tuple[asyncio.Future[Any], ...] = (first, stopping)
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if first.done():
                ready(first.result())
                await stopping
            log.info("ending: no new connections, and the requests that run are answered")
            await self._server.finish()
        finally:
            stopping.cancel()
            self._newest.end()
            self._server.close()
            self._predicting.shutdown(wait=False, cancel_futures=True)
            self._asking.shutdown(wait=False, cancel_futures=True)

    @property
    def _replica(self) -> Replica | None:
        return self._newest.replica if self._newest is not None else None

    # --- paths

    async def _lives(self) -> Answer:
        return said(200, "alive")

    async def _ready(self) -> Answer:
        replica = self._replica
        if replica is None:
            return said(503, f"no version of {self._name!r} is here yet")
        return said(200, f"ready: version {replica.version}, epoch {replica.epoch}")

    async def _series(self) -> Answer:
        assert self._newest is not None
        newest = self._newest
        if self._lag is None or self._lag.done():
            self._lag = asyncio.get_running_loop().run_in_executor(self._asking, lambda: newest.lag)
        done, _ = await asyncio.wait([self._lag], timeout=LAG_S)
        lag = self._lag.result() if done else math.nan
        return Answer(self._figures.text(newest.replica, lag), content_type=CONTENT_TYPE)

    async def _predict(self, body: bytes) -> Answer:
        if not self._there.is_set():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._there.wait(), FIRST_S)
        begun = time.monotonic()
        answer = await asyncio.get_running_loop().run_in_executor(self._predicting, self._answer, body)
        self._figures.answered(answer.status, time.monotonic() - begun)
        return answer

    def _answer(self, body: bytes) -> Answer:
        replica = self._replica
        if replica is None:
            return said(503, f"no version of {self._name!r} is here yet", **{"Retry-After": "1"})
        try:
            inputs = json.loads(body, parse_constant=_no_constant)
        except (ValueError, RecursionError) as error:
            return said(400, f"expected JSON: {escape(error, SENTENCE_MAX)}")
        try:
            predictions = replica.predict(inputs)
        except OF_INPUTS as error:
            kind = "" if isinstance(error, ValueError) else f"{type(error).__name__}: "
            return said(400, escape(f"{kind}{error}", SENTENCE_MAX) or "the predictor takes no such input")
        except (Exception, SystemExit) as error:  # asyncio would end the whole process
            log.exception("version %d cannot answer a request", replica.version)
            return said(500, f"the predictor failed with {type(error).__name__}; the log says more")
        answer = {"version": replica.version, "epoch": replica.epoch, "predictions": predictions}
        try:
            text = json.dumps(answer, default=_plain, allow_nan=False)
        except (TypeError, ValueError, RecursionError) as error:
            return said(500, f"the prediction does not fit into JSON: {escape(error, SENTENCE_MAX)}")
        return Answer(text.encode(), content_type="application/json")


def _no_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is none of its numbers")


def _plain(value: Any) -> Any:
    """Arrays and their scalars, of NumPy and whoever else has `tolist`."""
    if not hasattr(value, "tolist"):
        raise TypeError(f"{type(value).__name__} is none of its types")
    return value.tolist()
