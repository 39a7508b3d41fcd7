"""Run jobs on named threads, and deliver their results to the event loop thread in order."""

from __future__ import annotations

import math
import queue
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from paramserver.consensus.runtime.threads.fatal import end_process
from paramserver.consensus.transport.interface import Post

T = TypeVar("T")

BATCH_S = 0.004
"""How long a result may wait for those of the jobs behind it. The event loop then handles several groups at once,
and their entries share a write, a frame and a response.
"""


class NamedThreads:
    """The `WorkerThreads` implementation, with one thread per name.

    The threads listed in the constructor's `names` argument start immediately, because the system may be unable to
    create threads later. Other threads start on first use.

    Thread priorities and Python's switch interval keep their defaults. In measurements, a shorter switch interval or a
    shorter time slice for the event loop made no difference. A lower priority for these threads increased the loop's
    latency.
    """

    def __init__(
        self,
        post: Post,
        *,
        fatal: Callable[[BaseException], None] = end_process,
        at_start: Callable[[str], None] | None = None,
        jobs_max: int = 100_000,
        names: Sequence[str] = (),
        leave: Post | None = None,
    ) -> None:
        """Start the threads in `names`.

        Args:
            fatal: Called with any exception that a job raises.
            at_start: Called first on each new thread, with its name. The server uses it to check the thread's
                floating-point results (S13 deterministic-arithmetic).
            jobs_max: The number of queued jobs at which `run` raises. Reaching it is a bug, because callers limit their
                jobs.
            leave: Used instead of `post` for jobs that return None. Such a job has no result, so the event loop does
                not need to be woken for it. It is also used for up to `BATCH_S` while more jobs are queued.
        """
        self._post = post
        self._leave = leave or post
        self._fatal = fatal
        self._at_start = at_start
        self._jobs_max = jobs_max
        self._queues: dict[str, queue.SimpleQueue[tuple[Callable[[], Any], Callable[[Any], None]] | None]] = {}
        self._threads: dict[str, threading.Thread] = {}
        self._unfinished: Counter[str] = Counter()
        """The number of each thread's jobs whose results are not delivered yet. Only the event loop uses it."""
        self._closing = False
        for name in names:
            self._begin(name)

    def _begin(self, name: str) -> queue.SimpleQueue[tuple[Callable[[], Any], Callable[[Any], None]] | None]:
        """Start a thread and return its job queue. Raises `RuntimeError` if the thread cannot be started."""
        jobs: queue.SimpleQueue[tuple[Callable[[], Any], Callable[[Any], None]] | None] = queue.SimpleQueue()
        thread = threading.Thread(target=self._serve, args=(name, jobs), name=f"work-{name}", daemon=True)
        thread.start()
        self._queues[name], self._threads[name] = jobs, thread
        return jobs

    def run(self, thread: str, work: Callable[[], T], done: Callable[[T], None]) -> None:
        jobs = self._queues.get(thread)
        if jobs is None:
            if self._closing:
                return
            jobs = self._begin(thread)
        if jobs.qsize() >= self._jobs_max:
            raise RuntimeError(f"the queue of thread {thread} is full: {self._jobs_max} jobs are waiting")
        self._unfinished[thread] += 1
        jobs.put((work, done))

    def idle(self, thread: str) -> bool:
        return not self._unfinished.get(thread)

    def _deliver(self, thread: str, done: Callable[[T], None], result: T) -> None:
        self._unfinished[thread] -= 1
        done(result)

    def close(self, timeout_s: float = 10.0) -> bool:
        """Finish all submitted jobs and stop the threads. Return False on a timeout."""
        self._closing = True
        for jobs in self._queues.values():
            jobs.put(None)
        for thread in self._threads.values():
            thread.join(timeout_s)
        return not any(thread.is_alive() for thread in self._threads.values())

    def _serve(
        self, name: str, jobs: queue.SimpleQueue[tuple[Callable[[], Any], Callable[[Any], None]] | None]
    ) -> None:
        try:
            if self._at_start is not None:
                self._at_start(name)
            wake_at_s = math.inf
            while (job := jobs.get()) is not None:
                work, done = job
                result, now_s = work(), time.monotonic()
                if result is not None:
                    wake_at_s = min(wake_at_s, now_s + BATCH_S)
                if wake := wake_at_s <= (now_s + BATCH_S if jobs.empty() else now_s):
                    wake_at_s = math.inf
                self._report(partial(self._deliver, name, done, result), self._post if wake else self._leave)
                del job, work, done, result  # Their payloads must not stay in memory until the next job arrives.
        except BaseException as error:
            self._fatal(error)

    def _report(self, letter: Callable[[], None], post: Post) -> None:
        try:
            post(letter)
        except RuntimeError:
            if not self._closing:
                raise
