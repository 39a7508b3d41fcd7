"""Small components of the RPC services: leader redirects, leadership announcements, counters and event loop lag."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.interface import Configuration
from paramserver.server.observe.counters import Counters
from paramserver.server.observe.lag import LoopLag
from paramserver.server.peers.groups import Groups, Hosted
from paramserver.server.reads.pull import PullRequirement, checked
from paramserver.server.rpc.watch import LeadershipBoard, LeadershipNotice

LAYOUT = {0: Configuration((1, 2, 3)), 1: Configuration((1, 2, 3)), 4: Configuration((2, 3, 4))}
ADDRESSES = {node: f"h:{node}" for node in range(1, 5)}


class Handle:
    def __init__(self, node: int, term: int) -> None:
        self.known = (node, node, term)

    def leader(self) -> tuple[int, int, int]:
        return self.known


def groups(leader: int, term: int = 3) -> Groups:
    result = Groups(node=1, addresses=ADDRESSES, layout=LAYOUT)
    handle: Any = Handle(leader, term)
    result.hosted[1] = Hosted(1, 1, handle, None)
    return result


def test_redirect_names_the_leader_and_its_term() -> None:
    refusal = groups(2).elsewhere(1)
    assert (refusal.reason, refusal.leader_address, refusal.group, refusal.term) == (Reason.NOT_LEADER, "h:2", 1, 3)


def test_redirect_reports_that_there_is_no_leader() -> None:
    refusal = groups(0).elsewhere(1)
    assert (refusal.reason, refusal.leader_address) == (Reason.NOT_LEADER, "")
    assert "no leader" in refusal.message
    assert refusal.hint


def test_leader_that_is_not_yet_serving_reports_not_ready() -> None:
    assert groups(1).elsewhere(1).reason is Reason.NOT_READY


def test_remote_group_redirects_to_its_latest_announced_leader() -> None:
    known = groups(2)
    assert known.candidates(4) == [2, 3, 4]
    known.announced(4, term=5, node=3)
    known.announced(4, term=4, node=2)
    assert known.candidates(4) == [3, 2, 4]
    assert known.elsewhere(4).leader_address == "h:3"


def test_subscriber_gets_current_and_new_leaderships() -> None:
    """A client subscribes after the node has won groups 1 and 3 and lost group 3. It is notified of group 1, and
    later of a newly won group.
    """
    board = LeadershipBoard()
    board.leading(1, 2)
    board.leading(3, 2)
    board.deposed(3)
    subscriber = board.subscribe()
    assert list(subscriber.pending.values()) == [LeadershipNotice(1, 2)]
    board.leading(2, 9)
    assert list(subscriber.pending.values()) == [LeadershipNotice(1, 2), LeadershipNotice(2, 9)]


def test_slow_subscriber_keeps_only_the_latest_notice_per_group() -> None:
    board = LeadershipBoard()
    subscriber = board.subscribe()
    for term in range(100):
        board.leading(1, term)
    assert list(subscriber.pending.values()) == [LeadershipNotice(1, 99)]


@pytest.mark.parametrize(
    ("fields", "field"),
    [({"version": 2**62}, "version"), ({"blocks": (1, 1)}, "blocks[1]"), ({"blocks": (0, 2, 1)}, "blocks[2]")],
)
def test_pull_with_invalid_version_or_block_order_is_rejected(fields: dict[str, Any], field: str) -> None:
    defaults: dict[str, Any] = {"blocks": (), "version": 0, "exact": True}
    with pytest.raises(Refusal) as caught:
        checked(PullRequirement(group=1, model=1, generation=1, placement_epoch=1, **{**defaults, **fields}))
    assert caught.value.field == field


def test_counters_from_included_sources_are_summed() -> None:
    counters = Counters()
    counters.add("refused_busy", 2)
    for _ in range(2):
        counters.include("", lambda: {"pushes_taken": 3})
    counters.include("peers_", lambda: {"lost": 1})
    assert counters.all() == {"refused_busy": 2, "pushes_taken": 6, "peers_lost": 1}


TICKS_PER_MINUTE = 1200


class TickedLag(LoopLag):
    """Each sample comes from a tick that was due 50 ms after the previous one."""

    def __init__(self) -> None:
        self.now_ms = 0.0
        super().__init__(lambda: self.now_ms / 1000)

    def sample(self, lag_ms: float) -> None:
        self.now_ms += 50 + lag_ms
        super().sample(lag_ms)


def test_loop_lag_reports_all_time_maximum_and_recent_window(caplog: pytest.LogCaptureFixture) -> None:
    """A 500 ms lag is logged and stays the overall maximum after it has left the one-minute window."""
    lag = TickedLag()
    lag.sample(500.0)
    for _ in range(TICKS_PER_MINUTE):
        lag.sample(1.0)
    assert lag.gauges() == {
        "loop_lag_ms_max": 500.0,
        "loop_lag_ms_max_1m": 1.0,
        "loop_lag_ms_p50_1m": 1.0,
        "loop_lag_ms_p99_1m": 1.0,
        "loop_lag_ms_mean_1m": 1.0,
    }
    assert "500 ms late" in caplog.text


def test_a_server_that_keeps_pausing_logs_one_line_per_minute(caplog: pytest.LogCaptureFixture) -> None:
    """The first pause is logged at once. The others are logged together, even if the pauses have ended by then."""
    lag = TickedLag()
    for lag_ms in [200.0, *[300.0] * 50, 900.0, *[300.0] * 49]:
        lag.sample(lag_ms)
    assert caplog.messages == ["the event loop was 200 ms late"]
    for _ in range(2 * TICKS_PER_MINUTE):
        lag.sample(1.0)
    lag.sample(400.0)
    assert caplog.messages[1:] == [
        "the event loop was 900 ms late, the longest of 100 delays since the last such line",
        "the event loop was 400 ms late",
    ]


def test_loop_lag_reports_percentiles_and_a_cumulative_histogram() -> None:
    """Of 100 samples, 90 are 0.2 ms, nine are 3 ms and one is 700 ms. The outlier sets p99 and exceeds every bucket."""
    lag = TickedLag()
    for lag_ms in [0.2] * 90 + [3.0] * 9 + [700.0]:
        lag.sample(lag_ms)
    assert lag.gauges()["loop_lag_ms_p50_1m"] == 0.2
    assert lag.gauges()["loop_lag_ms_p99_1m"] == 700.0
    assert lag.counts() == {
        "le_1_ms": 90,
        "le_2_ms": 90,
        "le_5_ms": 99,
        "le_10_ms": 99,
        "le_20_ms": 99,
        "le_50_ms": 99,
        "le_100_ms": 99,
        "le_200_ms": 99,
        "le_500_ms": 99,
        "samples": 100,
        "total_ms": 745,
    }


def test_a_busy_server_takes_no_more_samples_than_an_idle_one() -> None:
    clock = itertools.count(0, 0.011)
    lag = LoopLag(clock.__next__)
    for _ in range(100):
        lag.sample(0.0)
    assert lag.counts()["samples"] == 25


def test_a_node_does_not_lead_a_group_that_was_moved_away_from_it() -> None:
    known = groups(2)
    known.announced(0, term=5, node=1)
    assert known.elsewhere(0).reason is Reason.NOT_LEADER
