"""Tests `Patience`, a timeout that excludes time spent waiting for a CPU."""

from __future__ import annotations

import os
import subprocess
import sys
import time

from paramserver.processes import patience
from paramserver.processes.patience import Patience


def test_time_waiting_for_a_cpu_does_not_count() -> None:
    """With more busy child processes than cores, a 1 s timeout has not expired after 1.25 s."""
    before_s = sum(patience.queued_s().values())
    several = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range((os.cpu_count() or 1) + 1)]
    try:
        waiting = Patience(1.0)
        end_s = time.monotonic() + 1.25
        while time.monotonic() < end_s:
            time.sleep(0.01)
            assert not waiting.over
        assert sum(patience.queued_s().values()) > before_s
    finally:
        for process in several:
            process.kill()
            process.wait()


def test_timeout_expires_while_the_process_sleeps() -> None:
    """A process polls a 0.5 s timeout and sleeps between polls. The timeout expires and stays expired."""
    waiting, polls = Patience(0.5), 0
    while not waiting.over:
        time.sleep(0.01)
        polls += 1
    assert polls
    assert waiting.left_s <= 0
    assert waiting.over
