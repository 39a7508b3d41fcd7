"""A replica that receives `CampaignNow` campaigns unconditionally."""

import pytest

from paramserver.consensus.core.replica import core

NAME = "transferee_obeys_at_once"
HAZARD = "21: a transferee campaigns before it has flushed the leader's last entry or knows that it is a voter"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_transfer.py::test_transferee_ignores_campaign_now_until_log_is_durable",
    "tests/unit/consensus/core/test_core_transfer.py::test_transferee_with_unverified_log_ignores_campaign_now",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(core, "may_take_over", lambda state, order, *, durable_match: True)
