"""Tests that the read probe exits when a thread fails, so that missing reads are noticed."""

from __future__ import annotations

import subprocess
import sys

BROKEN = """
import threading, time
from paramserver.lab.chaos import reader

def run(self):
    threading.Thread(target=self.each_node, args=(1, "127.0.0.1:1"), daemon=True).start()
    time.sleep(30)

def broken(self):
    raise KeyError("an uncaught error")

reader.Probe.run, reader.Probe.addresses = run, broken
reader.main()
"""


def test_uncaught_exception_in_a_thread_stops_the_probe(tmp_path: object) -> None:
    """A reader thread raises KeyError. The process prints the error and exits with 1."""
    args = ["--servers", "127.0.0.1:1", "--nodes", f"{tmp_path}/nodes", "--record", f"{tmp_path}/record"]
    args += ["--counted", f"{tmp_path}/counted", "--pace-ms", "1", "--raw-pace-ms", "1", "--digests-ms", "1"]
    result = subprocess.run(
        [sys.executable, "-c", BROKEN, *args], capture_output=True, text=True, check=False
    )  # fmt: skip
    assert result.returncode == 1
    assert "an uncaught error" in result.stderr
