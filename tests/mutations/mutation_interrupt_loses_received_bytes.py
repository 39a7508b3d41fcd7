"""A lane records the size of a read in Python code, so Ctrl-C can arrive after the read and before the record."""

import pytest

from paramserver.worker.transport import push_lane

NAME = "interrupt_loses_received_bytes"
HAZARD = "32: Ctrl-C in a step loses a part of a reply (S34)"
CAUGHT_BY = [
    "tests/process/test_process_interrupted_steps.py::test_a_step_survives_an_interrupt_at_each_point[clipped-calls]",
]

SCATTER = """
def scatter(self, buffers):
    count = self._connection.recvmsg_into(buffers, 0, _SEND)[0]
    self.incoming.counts.append(count)
    return count
"""


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    # The test interrupts only the package's own code, so the function needs that module's globals.
    exec(SCATTER, vars(push_lane), defined := {})
    monkeypatch.setattr(push_lane._CountingSocket, "scatter", defined["scatter"])
