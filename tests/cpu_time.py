"""Records the CPU time of the tests and of their processes, for `.ci/run`.

A test's duration says little about its cost, because it mostly waits for a core or for a timeout. If `PYTEST_CPU` names
a file, each pytest process appends lines with seconds and a test's ID, separated by a tab. A quick test counts for the
next slow one in its file. A process that outlives its parent is not counted.
"""

import contextlib
import os
import time
from collections import defaultdict
from pathlib import Path

import pytest

INTERVAL_S = 0.5
"""Reading /proc after every test would cost a minute per run."""
COLLECTION = "tests/(collection)"


def family_cpu_s():
    """Return the CPU time of this process and of all its descendants, including those that have been reaped."""
    ticks, children = {}, defaultdict(list)
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        with contextlib.suppress(OSError, IndexError):
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            children[int(fields[1])].append(pid)
            ticks[pid] = sum(map(int, fields[11:15]))  # utime, stime, cutime and cstime
    family = [os.getpid()]
    for pid in family:
        family += children[pid]
    return sum(ticks[pid] for pid in family) / os.sysconf("SC_CLK_TCK")


class Meter:
    def __init__(self, path):
        self._path, self._used_s, self._read_s = path, 0.0, 0.0

    def pytest_collection_finish(self):
        self._record(COLLECTION)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item, nextitem):
        result = yield
        if nextitem is None or nextitem.path != item.path or time.monotonic() - self._read_s > INTERVAL_S:
            self._record(item.nodeid)
        return result

    def _record(self, test):
        before_s, self._used_s, self._read_s = self._used_s, family_cpu_s(), time.monotonic()
        with open(self._path, "a", encoding="utf-8", errors="backslashreplace") as file:
            file.write(f"{max(0, self._used_s - before_s):.2f}\t{test}\n")


def pytest_configure(config):
    # A run of pytest inside a test already counts for that test.
    if (path := os.environ.get("PYTEST_CPU")) and "PYTEST_CURRENT_TEST" not in os.environ:
        config.pluginmanager.register(Meter(path))
