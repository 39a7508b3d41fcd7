"""Coordinates the processes of a group that together act as one rank (E10 one-group-one-worker).

The first process has the `Model`, which holds and renews the rank's lease. Each process that has a share of the model's
blocks runs its own engine, which pushes and pulls those blocks in the background.

While the processes wait for their engines, they exchange reports in collective calls. A report contains the process's
result or error, the state of the lease and, if the step is clipped, the gradient norm of each block. All processes
therefore return or raise together.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from paramserver.errors import Closed, ParameterServerError
from paramserver.numerics.codecs import Codec
from paramserver.numerics.types import GradientCodec
from paramserver.worker.adapters.shares.connections import Connections
from paramserver.worker.adapters.shares.engines import SharedControl, ShareEngine, engine_for
from paramserver.worker.api.model.model import Model, components
from paramserver.worker.cluster.catalogue import Catalogue
from paramserver.worker.concurrency.within import within
from paramserver.worker.push.engine import Engine
from paramserver.worker.push.rounds import MemberEngine
from paramserver.worker.transport.retry import CLOSE_TIMEOUT_S, Budget

T = TypeVar("T")

REPORT_S = 0.2
"""The maximum interval between reports. A process reports earlier if it finishes or needs the others' norms."""
LOOP_S = 60.0
"""The timeout of calls that wait only for this process's event loop."""


class SharedRank:
    """The base class of `SharedSteps` and `SharedRounds`.

    All processes must make the same calls in the same order. Only the first process passes a `model`.
    """

    def __init__(self, connections: Connections, model: Model | None) -> None:
        self._connections, self.group, self._model = connections, connections.group, model
        self.share, self._described = connections.divide(lambda: self._holder.model)
        self._engine: ShareEngine | None = None
        self._work: asyncio.Task[Any] | None = None
        self._claiming: asyncio.Task[None] | None = None
        self._control: SharedControl | None = None
        self._news = asyncio.Event()
        self.step = 0
        """The next step or round to compute."""
        codecs = self.group.decide(lambda: [self._holder.codec.name, self._holder.weights_codec.name])
        self.codec = Codec[codecs[0]] if codecs[0] in Codec.__members__ else GradientCodec[codecs[0]]
        self.weights_codec = Codec[codecs[1]]

    @property
    def model(self) -> Model:
        assert self._model is not None, "only the first process of a group has the model"
        return self._model

    @property
    def _holder(self) -> Engine:
        return components(self.model).handle.engine

    @property
    def engine(self) -> ShareEngine:
        assert self._engine is not None, "only a process with a share has an engine"
        return self._engine

    def _lend(self) -> None:
        """Start the engine of each process. The first process must already hold the rank."""

        async def lend() -> list[Any]:
            holder = self._holder
            # A rank may have only one stream per data group, so close the model's own streams first.
            await holder.streams.close()
            return [self._terms(), holder.step, holder.streams.resumed_step]

        async def borrow() -> None:
            client = self._connections.client
            reader = client._new_reader(self._described, self._catalogue(), self.weights_codec)
            self._engine = engine_for(self._described.spec.mode)(reader, codec=self.codec)
            if self.group.leads:  # The first process's share stands for the rank in its reports.
                self._engine.meter = self._holder.meter
            self._lease = self._engine.borrow(self.share, self.step, resumed_step)
            self._adopt(terms)
            if self.group.leads:
                own, holders = self._engine.why, self._holder.why
                self._holder.why = lambda: own() or holders()  # type: ignore[method-assign]

        terms, self.step, resumed_step = self.group.decide(lambda: self._on_loop(lend()))
        self.group.collect(lambda: self._on_loop(borrow()) if self.share.shards else None)

    def _catalogue(self) -> Catalogue:
        return self._connections.client._catalogue

    def _terms(self) -> list[int]:
        lease = self._holder.lease
        return [lease.rank, lease.lease_epoch, lease.view, lease.step]

    def _adopt(self, terms: list[int]) -> None:
        self._lease.update(*terms)

    def _on_loop(self, work: Coroutine[Any, Any, T], timeout: float | None = None) -> T:
        calls = self._connections.client._calls
        return calls.result(calls.start(work, timeout, f"a share of {self._described.spec.name!r}"))

    def _set_step(self, step: int) -> None:
        self.step = step
        if self._engine is not None:
            self._engine.step = step
        if self.group.leads:
            self._holder.step = step

    # --- work that all processes do for their shares

    def _begin(
        self, work: Callable[[Budget], Coroutine[Any, Any, Any]], timeout: float | None, what: str, *, ends: bool = True
    ) -> None:
        """Start `work` on this process's event loop. Pass `ends=False` if `work` enforces the timeout itself."""
        budget = Budget(self._connections.timeout_s if timeout is None else timeout, what)

        async def run() -> Any:
            return await (within(budget, work(budget), self.engine.why) if ends else work(budget))

        def begin() -> None:
            if self._work is not None:
                self._work.cancel()
            self._work = self._task(run())

        if self._engine is not None:
            budget.recovery = self._connections.client._calls.recovery
            self._connections.client._calls.thread.call_soon(begin)

    def _task(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        def ended(task: asyncio.Task[T]) -> None:
            self._news.set()
            if not task.cancelled():
                # Mark any exception as retrieved. `_report` raises it, unless another process fails first.
                task.exception()

        task = asyncio.create_task(work)
        task.add_done_callback(ended)
        return task

    def _results(self, seconds: float = math.inf) -> list[Any] | None:
        """Wait for the work of all processes, and return one result per process that has a share.

        Return None if the work is still running after `seconds`.
        """
        deadline = time.monotonic() + seconds

        def report() -> dict[str, Any]:
            if not self.share.shards:
                return {}
            if self._engine is None:
                raise Closed(f"model {self._described.spec.name!r} is closed", "create a new optimizer to continue")
            wait_s = max(0.0, min(REPORT_S, deadline - time.monotonic()))
            return self._on_loop(self._report(wait_s), LOOP_S) | {"over": time.monotonic() >= deadline}

        while True:
            reports = self.group.collect(report)
            if self._engine is not None:
                self._on_loop(self._learn(reports), LOOP_S)
            if all("result" in reports[index] for index in self.share.owners):
                return [reports[index]["result"] for index in self.share.owners]
            if reports[0]["over"]:
                return None

    def _run(self, work: Callable[[Budget], Coroutine[Any, Any, T]], timeout: float | None, what: str) -> list[T]:
        self._begin(work, timeout, what)
        return self._results() or []

    async def _report(self, wait_s: float) -> dict[str, Any]:
        work, control = self._work, self._control
        assert work is not None
        self._news.clear()
        if not work.done() and not (control is not None and control.needs_others):
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._news.wait(), wait_s)
        report: dict[str, Any] = {"result": work.result()} if work.done() else {}
        if self._lease.rejected:
            report["rejected"] = [self._lease.rank, self._lease.lease_epoch]
        if self.group.leads:
            self._holder.check()
            if self._claiming is not None and self._claiming.done():
                claiming, self._claiming = self._claiming, None
                claiming.result()
            if self._claiming is None:
                report["terms"] = self._terms()
        return report if control is None else report | {"norms": control.report()}

    async def _learn(self, reports: list[dict[str, Any]]) -> None:
        for index, report in enumerate(reports):
            if "norms" in report and index != self.group.index and self._control is not None:
                self._control.merge(report["norms"])
        if (terms := reports[0].get("terms")) is None:
            return
        self._adopt(terms)
        if self.group.leads and any(report.get("rejected") == terms[:2] for report in reports):
            holder = self._holder
            claim = holder._take_place_again if isinstance(holder, MemberEngine) else holder.lease.reclaim
            self._claiming = self._task(claim(terms[1]))

    def close(self) -> None:
        """Stop this process's engine. This method makes no collective call, and leaves the model open."""

        async def close(engine: Engine) -> None:
            for task in filter(None, (self._work, self._claiming)):
                task.cancel()
            await engine.close(release=False)

        engine, self._engine = self._engine, None
        if engine is not None and self._connections.client._calls.own_process:
            with contextlib.suppress(ParameterServerError):
                self._on_loop(close(engine), CLOSE_TIMEOUT_S)
