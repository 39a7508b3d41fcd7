"""Only a changed model waits for its predecessor. A load, or a new model of a deleted name, opens at once."""

import pytest

from paramserver.server.catalogue import reconciler

NAME = "name_moves_before_old_model_is_gone"
HAZARD = "15: a linearizable read returns a model that was replaced (M4)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_reused_names.py::test_no_lookup_reads_the_old_model_after_a_load_has_returned",
    "tests/simulation/api/test_api_reused_names.py::test_old_handles_fail_once_a_new_model_of_their_name_has_acknowledged_a_push",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    precedes = reconciler._precedes
    monkeypatch.setattr(reconciler, "_precedes", lambda gone, model: bool(model.origin) and precedes(gone, model))
