"""A lagging state machine applies no backpressure."""

import pytest

from paramserver.consensus.runtime.group.handle import GroupHandle

NAME = "apply_lag_unbounded"
HAZARD = "27: the log grows without bound behind a slow state machine"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_node_runtime.py::test_lagging_state_machine_applies_backpressure",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GroupHandle, "_applies_too_much", lambda self: False)
