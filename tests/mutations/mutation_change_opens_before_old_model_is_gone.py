"""A changed model accepts pushes while the data groups still confirm reads of the model that it replaces."""

import pytest

from paramserver.server.catalogue.reconciler import ShardReconciler

NAME = "change_opens_before_old_model_is_gone"
HAZARD = "15: a linearizable read misses the first pushes after a change (T13)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_following.py::test_a_linearizable_read_sees_pushes_after_a_change_although_the_old_model_is_dropped_late"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ShardReconciler, "_awaits_predecessor", lambda self, model: False)
