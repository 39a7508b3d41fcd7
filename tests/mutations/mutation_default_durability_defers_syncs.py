"""A real server defers its syncs whatever its durability is."""

import pytest

from paramserver.consensus.runtime.threads.flush_queue import DeferredSync
from paramserver.consensus.runtime.threads.log_writer import ThreadLogWriter

NAME = "default_durability_defers_syncs"
HAZARD = "8: with durability `fsync`, a server acknowledges before it syncs (W8)"
CAUGHT_BY = [
    "tests/process/test_process_durability.py::test_each_acknowledged_step_has_its_own_sync",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    initialize = ThreadLogWriter.__init__

    def deferring(self, *arguments, **options):
        initialize(self, *arguments, **options | {"deferred_sync": DeferredSync(ms_max=1000)})

    monkeypatch.setattr(ThreadLogWriter, "__init__", deferring)
