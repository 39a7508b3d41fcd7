"""Tests that a worker group waits for a slow function with many short collective calls instead of one long call."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from paramserver import errors
from paramserver.worker import group


class Threads(group.WorkerGroup):
    """A mock process group of three threads that counts its collective calls."""

    size = 3

    def __init__(self, index, slots, barrier):
        self.index, self._slots, self._barrier = index, slots, barrier
        self.calls = threading.Semaphore(0)

    def _all_gather(self, data):
        self._slots[self.index] = data
        self._barrier.wait(60)
        values = list(self._slots)
        self._barrier.wait(60)
        self.calls.release()
        return values

    def _broadcast(self, data):
        return self._all_gather(data)[0]


@pytest.fixture
def members(monkeypatch):
    monkeypatch.setattr(group, "KEEPALIVE_S", 0.001)
    slots, barrier = [b""] * Threads.size, threading.Barrier(Threads.size)
    return [Threads(index, slots, barrier) for index in range(Threads.size)]


def run_on_all(members, function):
    with ThreadPoolExecutor(len(members)) as pool:
        return list(pool.map(function, members))


def after_calls(member, count, result):
    """Returns only after the member has completed that many collective calls."""
    assert all(member.calls.acquire(timeout=30) for _ in range(count))
    return result


def test_collective_calls_keep_completing_while_the_first_process_waits(members):
    """The first process's function returns only after three collective calls. All processes then get its result."""
    assert run_on_all(members, lambda member: member.decide(lambda: after_calls(members[1], 3, "done"))) == ["done"] * 3


def test_processes_that_take_different_times_collect_all_results(members):
    results = run_on_all(
        members, lambda member: member.collect(lambda: after_calls(member, 2 * member.index, member.index))
    )
    assert results == [[0, 1, 2]] * 3


def test_an_error_after_a_long_wait_reaches_every_process(members):
    """The deciding process raises after the others have waited through several collective calls. All three get the
    error, and their next decision succeeds.
    """

    def time_out():
        raise errors.DeadlineExceeded(after_calls(members[1], 2, "too late"))

    def attempt(member):
        with pytest.raises(errors.DeadlineExceeded, match="too late"):
            member.decide(time_out)
        return member.decide(lambda: 7)

    assert run_on_all(members, attempt) == [7] * 3
