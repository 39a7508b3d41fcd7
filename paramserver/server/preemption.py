"""Keeps a server's threads from preempting each other while many blocks are in flight.

Linux prefers a thread that has just been woken. If no core is free, that thread displaces the one that woke it, and
then waits for the GIL which that one holds. With `SCHED_BATCH`, the waker first finishes its batch. The threads keep
their share of the CPU, and the event loop keeps its policy.

A small step or an election would wait for other processes at every hand-off, so the policy applies only while large
entries queue up.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import Callable

QUEUED_ENTRIES_MIN = 6
PERIOD_S = 1.0
QUIET_PERIODS = 5
"""The policy outlasts this many periods without a queue, because workers compute between their pushes."""


async def follow_load(queued_entries_max: Callable[[], int]) -> None:
    """Choose the policy until cancelled. The callback returns the log's longest queue since its previous call."""
    if not _has_default_policy():
        return  # The operator's choice of a policy stays.
    quiet = QUIET_PERIODS
    while True:
        await asyncio.sleep(PERIOD_S)
        quiet = 0 if queued_entries_max() >= QUEUED_ENTRIES_MIN else quiet + 1
        if quiet in (0, QUIET_PERIODS):
            _set_policy(os.SCHED_OTHER if quiet else os.SCHED_BATCH)


def _has_default_policy() -> bool:
    try:
        return hasattr(os, "SCHED_BATCH") and os.sched_getscheduler(0) == os.SCHED_OTHER
    except OSError:  # musl does not implement the call.
        return False


def _set_policy(policy: int) -> None:
    own = set[str]()
    with contextlib.suppress(OSError):
        own.update(os.listdir("/proc/self/task"))  # Python also lists foreign threads that have ended.
    for thread in threading.enumerate():
        if thread.native_id and str(thread.native_id) in own and thread is not threading.current_thread():
            with contextlib.suppress(OSError):  # The thread has ended, or a sandbox forbids the call.
                os.sched_setscheduler(thread.native_id, policy, os.sched_param(0))
