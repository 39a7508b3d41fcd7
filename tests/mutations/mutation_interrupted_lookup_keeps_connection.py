"""The pool relies on each lookup to give its connections back."""

import pytest

from paramserver.worker.tables import prepared_lookups
from paramserver.worker.transport.prepared_connections import Waiter

NAME = "interrupted_lookup_keeps_connection"
HAZARD = "28: after Ctrl-C, lookups wait for connections that no longer exist (R15)"
CAUGHT_BY = [
    "tests/process/test_process_interrupted_reads.py::test_an_interrupt_leaves_the_handle_usable[lookup-call]",
]


class NeverOver(Waiter):
    is_over = property(lambda self: False, lambda self, value: None)


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prepared_lookups, "Waiter", NeverOver)
