"""The real log thread reports its writes, and only then syncs them."""

import pytest

from paramserver.consensus.runtime.threads.log_writer import ThreadLogWriter

NAME = "reported_before_sync"
HAZARD = "8: a server acknowledges an update that a power loss can remove (W8)"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_thread_log_writer.py::test_an_append_is_reported_only_after_its_sync",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def report_first(self, appends, dones):
        self._post(lambda: [done() for done in dones])
        self._sync()

    monkeypatch.setattr(ThreadLogWriter, "_persist", report_first)
