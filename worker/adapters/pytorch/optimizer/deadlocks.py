"""Ends a wait that can never succeed, because the ranks' loops are out of phase (S25 deadlocks-are-certain).

A rank that has waited for a while describes its wait in a record, and reads the records of its two neighbors in the
order of the ranks. If the ranks wait in different places, so do two neighbors. The wait fails in two cases:

- **Both wait for each other.** Each rank lists the waits that keep it waiting, by their random IDs. A rank that finds
  its own ID in such a list knows that the record is current, and is not left over from an earlier wait or process.
- **The neighbor has finished.** Only a loop that is known to risk this stores that it has finished.

A slow, dead or restarting rank meets neither condition. See docs/adr/0110-one-rule-for-exact-iterations.md.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
import threading
import time
import uuid
import weakref
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from paramserver.errors import Cancelled, FailedPrecondition, ParameterServerError
from paramserver.model.spec import STEP_MAX
from paramserver.wire.records import STATE_BYTES_MAX, Record
from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.optimizer.state.boundary import handles_signals
from paramserver.worker.adapters.pytorch.resume.stacks import script_line
from paramserver.worker.api.model.gather import Gathered, start_once
from paramserver.worker.api.model.model import Model, components, steps_of
from paramserver.worker.api.model.steps import ModelSteps
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.environment import LAUNCH

Lacks = Callable[[int, Mapping[str, float]], bool]
"""Returns whether a wait lacks the contribution of a rank whose counters have these values."""
Interrupt = Callable[[FailedPrecondition], None]

KEY = "waiting"
RECORD_STEP = STEP_MAX - 1
"""The step of these records. Each one replaces the previous one, and no checkpoint includes them."""
PAUSE_S = 1.0
"""The time before the first look at the neighbors. Later pauses are a quarter of the time that the rank has waited."""
PAUSE_S_MAX = 10.0
SAME_CALLS = "every rank must make the same steps, backward passes and gathers"

_of_model: weakref.WeakValueDictionary[int, Deadlocks] = weakref.WeakValueDictionary()
"""The detectors, by the `id` of their model's `ModelSteps`."""


@dataclass(eq=False)
class _Wait:
    what: str
    step: int
    lacks: Lacks
    interrupt: Interrupt
    line: str
    since_s: float
    error: FailedPrecondition | None = None


class Deadlocks:
    """Watches the waits of one `DistributedOptimizer`. It does nothing until `attach`."""

    def __init__(self, model: Model, causes: Callable[[], list[str]]) -> None:
        """`causes` returns the known reasons why this rank may be out of phase, each with its remedy."""
        self._model, self._handle, self._own_causes = model, components(model).handle, causes
        self._waits = steps_of(model).waits
        self.counters: dict[str, Callable[[], float]] = {}
        """For each kind of exchange, a function that returns how many this rank has contributed to."""
        self._awaited: dict[str, float] = {}
        """For each kind of exchange, the count at this rank's last wait."""
        self._optimizers = [self]
        """The detectors of this thread's open optimizers, because the ranks may wait for different models."""
        self._opened_at, self._pid, self._thread = model.step, os.getpid(), threading.get_ident()
        self._handled = sys.exception()
        self._attached = self._watched = False
        self._wait: _Wait | None = None
        self._changing, self._storing = threading.Lock(), threading.Lock()
        self._finished_at: int | None = None
        """The step at which this rank has last finished, or -1. It is None until the rank's record has been read."""

    def attach(self) -> None:
        steps, gathers = steps_of(self._model), components(self._model).gathers

        def gather(value: Any, *, step: int, key: str = "", timeout: float | None = None) -> Gathered:
            return self._gathered(gathers.start(value, step, key, timeout))

        self._attached, _of_model[id(steps)], vars(self._model)["gather"] = True, self, gather
        atexit.register(self._at_exit)

    def join(self, other: Deadlocks) -> None:
        if self._attached and other._attached:
            self._optimizers.append(other)
            other._optimizers.append(self)

    def close(self) -> None:
        atexit.unregister(self._at_exit)
        if sys.exception() is self._handled:
            self._finish()
        self._attached = False
        vars(self._model).pop("gather", None)
        while len(self._optimizers) > 1:
            self._optimizers.pop()._optimizers.remove(self)

    @property
    def causes(self) -> list[str]:
        return list(dict.fromkeys(cause for one in self._optimizers for cause in one._own_causes()))

    # --- on the script's thread

    @contextlib.contextmanager
    def waiting(self, model: Model, kind: str, count: float) -> Iterator[None]:
        """Surround a wait for `model`'s step in flight, which ends once every rank's counter `kind` reaches `count`."""
        name, interrupt = self._name(kind), steps_of(model).waits.fail_step
        self._awaited[name] = count
        with self._watching(kind, lambda _, progress: progress.get(name, count) < count, interrupt):
            yield

    def _gathered(self, future: Future[Gathered]) -> Gathered:
        if threading.get_ident() != self._thread:  # The script's own thread may still make progress.
            return self._handle.calls.result(future)
        lacks = self._waits.gather_lacks
        with self._watching("a gather", lambda rank, _: lacks(rank), lambda _: future._job.stop()) as wait:
            try:
                return self._handle.calls.result(future)
            except Cancelled as error:
                raise wait.error or error from None

    @contextlib.contextmanager
    def _watching(self, what: str, lacks: Lacks, interrupt: Interrupt) -> Iterator[_Wait]:
        line = script_line() if self._attached else ""
        wait = _Wait(what, self._model.step, lacks, interrupt, line, time.monotonic())
        with self._changing:
            self._wait = wait
            if self._attached and not self._watched:
                with contextlib.suppress(RuntimeError):  # Python 3.12 starts no thread while it exits.
                    threading.Thread(target=self._watch, name="paramserver-deadlocks", daemon=True).start()
                    self._watched = True
        try:
            yield wait
        finally:
            self._wait = None

    def _at_exit(self) -> None:
        if not hasattr(sys, "last_value"):  # Python sets `sys.last_value` after an uncaught exception.
            self._finish()

    def _finish(self) -> None:
        # A script that handles signals may have left its loop to be restarted.
        if self._attached and self._pid == os.getpid() and self.causes and not handles_signals():
            with contextlib.suppress(ParameterServerError):
                self._store(self._status() | {"launch": os.environ.get(LAUNCH, "")}, last=True)

    # --- on the watching thread

    def _watch(self) -> None:
        """Watch each long wait. The thread ends when it finds no wait, so an idle optimizer has no thread."""
        while True:
            time.sleep(PAUSE_S)
            with self._changing:
                if (wait := self._wait) is None:
                    self._watched = False
                    return
            if wait.error is None and time.monotonic() - wait.since_s >= PAUSE_S:
                self._follow(wait)

    def _follow(self, wait: _Wait) -> None:
        place = f"for {wait.what} in step {wait.step} of {self._model.name!r}"
        own, stored = {"id": uuid.uuid4().hex, "place": place, "line": wait.line}, None
        while self._wait is wait:
            with contextlib.suppress(ParameterServerError):
                found = {rank: self._read(rank) for rank in self._neighbors()}
                awaited = {rank: one for rank, one in found.items() if one and wait.lacks(rank, one["progress"])}
                status = self._status() | own | {"awaits": [one["id"] for one in awaited.values() if "id" in one]}
                if status != stored:
                    for one in list(self._optimizers):
                        one._store(status)
                    stored = status
                for rank, other in awaited.items():
                    if (error := self._judge(wait, status, rank, other)) is not None and self._wait is wait:
                        wait.error = error
                        wait.interrupt(error)
                        return
            until_s = time.monotonic() + min((time.monotonic() - wait.since_s) / 4, PAUSE_S_MAX)
            while self._wait is wait and time.monotonic() < until_s:
                time.sleep(PAUSE_S / 4)

    def _judge(self, wait: _Wait, own: dict[str, Any], rank: int, other: dict[str, Any]) -> FailedPrecondition | None:
        if own["id"] in other.get("awaits", ()):
            place = f"waits {other['place']} at {other['line']}"
        elif self._has_finished(rank, other, wait.step):
            place = f"has finished after {other['finished at']} steps"
        else:
            return None
        causes = dict.fromkeys(own["causes"] + other["causes"])
        return FailedPrecondition(
            f"the ranks are out of phase: rank {self._model.rank} waits {own['place']} at {own['line']}, but rank "
            f"{rank} {place}",
            "; ".join(causes) or SAME_CALLS,
        )

    def _has_finished(self, rank: int, other: dict[str, Any], step: int) -> bool:
        """Return whether the other rank has finished this run, and not an earlier one that this rank continues."""
        if other.get("launch") != os.environ.get(LAUNCH, "") or other["finished at"] < step:
            return False
        # Only a rank with a cause has stored where it finished.
        earlier = self._finished_at if self.causes else self._opened_at
        return (earlier or 0) < other["finished at"] and rank in self._waits.absent_ranks()

    # --- records

    def _name(self, kind: str) -> str:
        return f"{self._model.name}/{kind}"

    def _neighbors(self) -> list[int]:
        rank, ranks = self._model.rank or 0, self._model.spec.ranks
        return sorted({(rank - 1) % ranks, (rank + 1) % ranks})

    def _status(self) -> dict[str, Any]:
        progress = {}
        for one in list(self._optimizers):
            for kind, counter in one.counters.items():
                progress[one._name(kind)] = max(counter(), one._awaited.get(one._name(kind), 0))
        return {"progress": progress, "causes": self.causes}

    def _read(self, rank: int) -> dict[str, Any]:
        record = self._waits.get_record(RECORD_STEP, KEY, rank)
        return {} if record is None else dict(plain_data.loads(record.value))

    def _store(self, status: dict[str, Any], *, last: bool = False) -> None:
        rank = self._model.rank or 0
        with self._storing:
            if not self._attached:
                return
            self._attached = not last  # The watching thread must not replace the last record.
            if last:
                self._finished_at = self._model.step
            elif self._finished_at is None:
                self._finished_at = self._read(rank).get("finished at", -1)
            value = plain_data.dumps(status | {"finished at": self._finished_at}, KEY, STATE_BYTES_MAX)
            self._waits.put_record(Record(KEY, rank, RECORD_STEP, value))


def gather_once(steps: ModelSteps, value: Any, step: int, key: str, timeout: float | None) -> Gathered:
    """Like `Model.gather`, for a caller that never uses the same key twice in one step."""
    future, own = start_once(steps, value, step, key, timeout), _of_model.get(id(steps))
    return steps.result(future) if own is None else own._gathered(future)
