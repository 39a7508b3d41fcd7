"""Notices storage that hangs. A call to such storage neither returns nor fails, so it runs on a thread of its own."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import TypeVar

from paramserver.errors import DeadlineExceeded
from paramserver.worker.group import WorkerGroup

log = logging.getLogger("paramserver")

T = TypeVar("T")

STALL_S = 30.0
"""After this long without progress, a run warns, and training no longer waits for a version in the background."""


class Watch:
    """Makes calls for run `name` to `place`, and abandons a call after `timeout` seconds without progress."""

    def __init__(self, group: WorkerGroup, name: str, place: str, timeout: float) -> None:
        self.group, self._name, self._place, self._timeout = group, name, place, timeout
        self.stalled = False
        """Whether any call has stalled. All ranks find that out at the same point."""
        self.on_stall: Callable[[], None] = lambda: None
        self.is_excused: Callable[[], bool] = lambda: False
        """Returns whether the call waits for something other than the storage, which has its own timeout."""
        self._moved_at = 0.0

    def progress(self) -> None:
        self._moved_at = time.monotonic()

    def collect(self, work: Callable[[], T]) -> list[T]:
        """Like `WorkerGroup.collect`. Raises DeadlineExceeded."""
        return self.group.collect(self._run(work).result)

    def decide(self, work: Callable[[], T]) -> T:
        """Like `WorkerGroup.decide`. Raises DeadlineExceeded."""
        return self.group.decide(self._run(work if self.group.leads else lambda: None).result)

    def _run(self, work: Callable[[], object]) -> Future:
        future: Future = Future()

        def run() -> None:
            try:
                future.set_result(work())
            except BaseException as error:
                future.set_exception(error)

        def idle_s() -> float | None:
            done = wait([future], min(STALL_S, self._timeout) / 60).done
            if self.is_excused():
                self.progress()
            return None if done else time.monotonic() - self._moved_at

        self.progress()
        threading.Thread(target=run, name="paramserver-run-storage", daemon=True).start()
        while waiting := [one for one in self.group.collect(idle_s) if one is not None]:
            if max(waiting) >= min(STALL_S, self._timeout) and not self.stalled:
                self.stalled = True
                if self.group.leads:
                    log.warning("run %r has had no response from %s for %.0f s", self._name, self._place, max(waiting))
                self.on_stall()
            if max(waiting) >= self._timeout:
                cause = f"there was no response from {self._place} for {self._timeout:g} s"
                raise DeadlineExceeded(cause, "check the storage, or raise timeout= if it is only slow")
        return future
