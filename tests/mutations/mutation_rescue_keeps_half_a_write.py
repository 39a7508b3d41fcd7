"""A rescue keeps a write of rows that only some groups have."""

import pytest

from paramserver.admin.rescue_limits import CommonMoment

NAME = "rescue_keeps_half_a_write"
HAZARD = "39: a rescued table mixes old and new rows (W11)"
CAUGHT_BY = [
    "tests/unit/admin/test_rescue_limits.py::test_the_last_edit_is_kept_only_if_every_part_has_it",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CommonMoment, "_is_everywhere", lambda self, edit: True)
