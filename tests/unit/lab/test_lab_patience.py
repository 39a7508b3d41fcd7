"""Waits that count only the time in which nobody was kept from running."""

from __future__ import annotations

import os
import subprocess
import sys
import time

from paramserver.processes import patience
from paramserver.processes.patience import Patience


def test_time_in_the_queue_for_a_core_does_not_count() -> None:
    """More processes than cores that compute: each second of a core is one of theirs, whatever else runs here."""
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
        for one in several:
            one.kill()
            one.wait()


def test_whoever_hangs_without_computing_runs_out_of_time() -> None:
    waiting, looks = Patience(0.5), 0
    while not waiting.over:
        time.sleep(0.01)
        looks += 1
    assert looks
    assert waiting.left_s <= 0
    assert waiting.over
