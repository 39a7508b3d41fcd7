"""A push with a position completes half a push without one, so some blocks ignore its batch."""

import pytest

from paramserver.worker.push.positions import Positions

NAME = "position_completes_another_push"
HAZARD = "39: a stream loses its first batch after an interrupted push (S27)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_stream_resizing.py::test_a_stream_does_not_complete_half_a_push_that_has_no_position"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    init = Positions.__init__
    monkeypatch.setattr(
        Positions, "__init__", lambda self, spec, values, lease, _: init(self, spec, values, lease, None)
    )
