"""A rescue saves an asynchronous model wherever the logs of its groups end."""

import pytest

from paramserver.admin.rescue_limits import CommonMoment

NAME = "rescue_takes_any_clocks"
HAZARD = "39: a rescued asynchronous model mixes several moments (W11)"
CAUGHT_BY = [
    "tests/unit/admin/test_rescue_limits.py::test_asynchronous_logs_that_end_anywhere_give_clocks_that_existed",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    why_ahead = CommonMoment._why_ahead
    monkeypatch.setattr(CommonMoment, "_why_ahead", lambda self, group: why_ahead(self, group).replace("pushes", ""))
