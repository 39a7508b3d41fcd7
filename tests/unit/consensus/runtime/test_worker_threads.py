"""`NamedThreads` starts essential threads up front and avoids unnecessary event-loop wake-ups."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable

import pytest

from paramserver.consensus.runtime.threads.workers import NamedThreads


def test_a_job_without_a_result_is_reported_without_a_wake_up() -> None:
    """One job returns None and another returns 7. Only the second result uses the callback that wakes the event
    loop, and both are delivered.
    """
    posted: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
    left: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
    threads = NamedThreads(posted.put, leave=left.put)
    results: list[int | None] = []
    threads.run("sum", lambda: None, results.append)
    threads.run("sum", lambda: 7, results.append)
    left.get(timeout=30)()
    posted.get(timeout=30)()
    assert results == [None, 7]
    assert threads.close()


@pytest.mark.parametrize(("batch_s", "wake_ups"), [(3600, 1), (0, 4)])
def test_queued_jobs_share_a_wake_up_for_a_limited_time(monkeypatch, batch_s, wake_ups):
    """The last job has no result, but must still wake the event loop for those before it."""
    monkeypatch.setattr("paramserver.consensus.runtime.threads.workers.BATCH_S", batch_s)
    letters, results, queued = [], [], threading.Event()
    threads = NamedThreads(lambda one: letters.append((one, True)), leave=lambda one: letters.append((one, False)))
    for work in (queued.wait, lambda: 2, lambda: 3, lambda: 4, lambda: None):
        threads.run("apply", work, results.append)
    queued.set()
    while len(letters) < 5:
        threads._threads["apply"].join(0.01)
    assert threads.close()
    for letter, _ in letters:
        letter()
    assert results == [True, 2, 3, 4, None]
    assert sum(wakes for _, wakes in letters) == wake_ups


def test_prestarted_thread_works_when_no_new_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """At the thread limit, a job on the declared apply thread still runs. A job for a new thread raises
    RuntimeError.
    """
    posted: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
    threads = NamedThreads(posted.put, names=("apply",))

    def fail_to_start(self: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", fail_to_start)
    results: list[int] = []
    threads.run("apply", lambda: 7, results.append)
    posted.get(timeout=30)()
    assert results == [7]
    with pytest.raises(RuntimeError, match="new thread"):
        threads.run("another", lambda: 7, results.append)
    assert threads.close()


def test_a_thread_is_idle_only_after_its_results_are_delivered() -> None:
    """Otherwise, work on the event loop could pass a result that is still on its way."""
    posted: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
    threads, seen = NamedThreads(posted.put), list[bool]()
    threads.run("apply", lambda: 1, lambda _: seen.append(threads.idle("apply")))
    deliver = posted.get(timeout=30)
    assert not threads.idle("apply")
    assert threads.idle("sum")
    deliver()
    assert seen == [True]
    assert threads.close()
