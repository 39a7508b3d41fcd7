"""The scheduling policy of a server's threads follows the log's queue."""

import asyncio
import os
import threading
from unittest.mock import Mock

import pytest

from paramserver.consensus.core.interface import Entry, EntryKind
from paramserver.consensus.runtime.disk import WatchedWriter
from paramserver.consensus.runtime.options import RuntimeOptions
from paramserver.consensus.storage.interface import GroupAppend
from paramserver.server import preemption


def test_only_other_threads_are_batched_and_only_while_entries_queue_up(monkeypatch):
    queues, seen, policies = [1, 32, 0, 0, 0, 0, 0], [], {}
    monkeypatch.setattr(preemption, "PERIOD_S", 0)
    monkeypatch.setattr(os, "sched_getscheduler", lambda _: os.SCHED_OTHER)
    monkeypatch.setattr(os, "sched_setscheduler", lambda thread, policy, _: policies.update({thread: policy}))
    done = threading.Event()
    other = threading.Thread(target=done.wait)

    def queued():
        seen.append(policies.get(other.native_id))
        return queues.pop(0)

    other.start()
    try:
        with pytest.raises(IndexError):
            asyncio.run(preemption.follow_load(queued))
    finally:
        done.set()
        other.join()
    assert seen == [None, None, *[os.SCHED_BATCH] * 5, os.SCHED_OTHER]
    assert threading.get_native_id() not in policies


@pytest.mark.parametrize(("size", "counted"), [(32 << 10, 0), (512 << 10, 8)])
def test_only_large_entries_count_as_a_queue(size, counted):
    writer = WatchedWriter(Mock(), RuntimeOptions(), Mock(now_ms=lambda: 0))
    entries = tuple(Entry(term=1, index=at, kind=EntryKind.NORMAL, payload=bytes(size), crc=0) for at in range(1, 9))
    writer.submit(GroupAppend(group=1, entries=entries), lambda: None)
    assert writer.queued_entries_max() == counted


def test_a_policy_that_the_operator_chose_stays(monkeypatch):
    monkeypatch.setattr(os, "sched_getscheduler", lambda _: os.SCHED_IDLE)
    asyncio.run(preemption.follow_load(lambda: pytest.fail("the load must not matter")))
