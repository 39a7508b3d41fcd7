"""Tests leader routing (C7 announced-leaders), backoff, deadlines and retry budgets."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from paramserver.common.errors import Refusal
from paramserver.errors import DeadlineExceeded, InvalidArgument
from paramserver.worker.cluster.leader_calls import LeaderCalls
from paramserver.worker.cluster.routing import Route, Routes
from paramserver.worker.transport.network import Method
from paramserver.worker.transport.retry import Backoff, BackoffOptions, Budget, RetryBudget
from tests.unit import skipping


def test_route_follows_the_highest_term() -> None:
    routes = Routes()
    assert routes.learn(group=1, term=3, address="a:1", node=1)
    assert not routes.learn(group=1, term=2, address="b:1", node=2)
    assert routes.get(1) == Route(1, 3, "a:1", 1)
    assert routes.learn(group=1, term=4, address="b:1", node=2)
    assert routes.get(1) == Route(1, 4, "b:1", 2)


def test_an_announcement_of_the_same_term_clears_suspicion() -> None:
    """A route is marked suspect, as after a broken connection. The same leader announces itself again, which clears
    the mark.
    """
    routes = Routes()
    routes.learn(group=1, term=3, address="a:1", node=1)
    route = routes.get(1)
    assert route is not None
    routes.suspect(route)
    assert routes.get(1) == Route(1, 3, "a:1", 1, suspect=True)
    assert routes.learn(group=1, term=3, address="a:1", node=1)
    assert routes.get(1) == route


def test_suspicion_of_an_older_route_does_not_touch_a_newer_one() -> None:
    """A route from term 3 is reported as suspect after the leader of term 4 is known. The newer route stays in use."""
    routes = Routes()
    routes.learn(group=1, term=3, address="a:1")
    old = routes.get(1)
    routes.learn(group=1, term=4, address="b:1")
    assert old is not None
    routes.suspect(old)
    assert routes.get(1) == Route(1, 4, "b:1")


def test_redirect_for_the_known_term_is_ignored() -> None:
    """Only a higher term with an address changes the route. Otherwise, two nodes could redirect a worker to each
    other forever.
    """
    routes = Routes()
    routes.learn(group=1, term=3, address="a:1")
    assert not routes.hint(group=1, term=3, address="b:1")
    assert routes.hint(group=1, term=4, address="b:1")
    assert not routes.hint(group=1, term=5, address="")


def test_announcement_overrides_a_redirect_of_the_same_term() -> None:
    routes = Routes()
    routes.hint(group=1, term=3, address="wrong:1")
    assert routes.learn(group=1, term=3, address="right:1", node=2)
    assert routes.get(1) == Route(1, 3, "right:1", 2)


def test_waiters_wake_when_a_new_leader_is_announced() -> None:
    """Both kinds of wait return when group 1 gets a new leader. Without an announcement, the wait times out."""

    async def scenario() -> None:
        routes = Routes()
        routes.learn(group=1, term=3, address="a:1")
        route = routes.get(1)
        assert route is not None
        moved = asyncio.ensure_future(routes.wait_until_moved(route))
        news = asyncio.ensure_future(routes.wait_for_news(1, 5.0))
        await asyncio.sleep(0)
        assert not moved.done()
        routes.learn(group=2, term=9, address="c:1")
        routes.learn(group=1, term=4, address="b:1")
        assert await news
        assert (await moved).address == "b:1"
        assert not await routes.wait_for_news(1, 0.001)

    asyncio.run(scenario())


def test_backoff_doubles_up_to_its_limit_with_jitter() -> None:
    """Delays double from 10 ms to a limit of 40 ms, and jitter can halve them. A reset starts over, and a requested
    minimum overrides the limit.
    """
    low = Backoff(BackoffOptions(first_ms=10, most_ms=40), draw=lambda: 0.0)
    assert [low.next_s() for _ in range(4)] == [0.005, 0.010, 0.020, 0.020]
    high = Backoff(BackoffOptions(first_ms=10, most_ms=40), draw=lambda: 1.0)
    assert [high.next_s() for _ in range(4)] == [0.010, 0.020, 0.040, 0.040]
    high.reset()
    assert high.next_s() == 0.010
    assert low.next_s(at_least_ms=100) == 0.1


def test_backoff_options_report_all_problems() -> None:
    assert len(BackoffOptions(first_ms=0, most_ms=-1).validate()) == 2
    assert BackoffOptions().validate() == []


def test_time_budget_limits_each_attempt_and_then_expires() -> None:
    """A 2 s budget shortens a 5 s attempt to the remaining time. After expiry, `check` raises with the reason."""
    now = [10.0]
    budget = Budget(2.0, "a call", clock=lambda: now[0])
    assert budget.part(5.0) == 2.0
    now[0] += 1.5
    assert budget.part(5.0) == 0.5
    budget.check()
    now[0] += 1.0
    assert budget.expired
    with pytest.raises(DeadlineExceeded, match=r"a call was not done within 2 s \(no leader\)"):
        budget.check("no leader")


def test_budget_has_expired_when_its_timer_runs_although_the_deadline_was_rounded():
    """Otherwise, the call would not record which server was silent (R12 silent-servers)."""
    now = [2.119708]
    budget = Budget(0.1, "a call", clock=lambda: now[0])
    now[0] = 2.2197
    assert not budget.expired
    now[0] = 2.219708
    assert budget.remaining_s > 0
    assert budget.expired


@pytest.mark.parametrize("timeout", [0, -1, float("nan"), float("inf"), 10 * 365 * 86_400])
def test_non_positive_or_excessive_timeout_is_rejected(timeout: float) -> None:
    """Zero, negative, NaN, infinite and ten-year timeouts raise InvalidArgument."""
    with pytest.raises(InvalidArgument, match="timeout"):
        Budget(timeout, "a call")


def test_retry_budget_allows_a_burst_and_then_limits_the_rate() -> None:
    """The client's shared budget allows three immediate retries and then ten per second. This prevents a retry storm
    after an outage.
    """
    now = [0.0]
    budget = RetryBudget(per_s=10, at_once=3, clock=lambda: now[0])
    assert [budget.wait_s() for _ in range(5)] == [0, 0, 0, 0.1, 0.2]
    now[0] += 0.2
    assert budget.wait_s() == pytest.approx(0.1)
    now[0] += 3600
    assert [budget.wait_s() for _ in range(4)] == [0, 0, 0, 0.1], "idle time must not increase the burst size"


def test_retry_delay_is_the_maximum_of_backoff_server_hint_and_budget() -> None:
    budget = RetryBudget(per_s=1, at_once=1, clock=lambda: 0.0)
    options = BackoffOptions(first_ms=10, most_ms=10)
    first, second = (Backoff(options, draw=lambda: 1.0, budget=budget) for _ in range(2))
    assert first.next_s() == 0.01
    assert second.next_s() == 1.0
    assert first.next_s(at_least_ms=8000) == 10.0


def test_only_the_first_call_waits_for_a_leader_that_hangs() -> None:
    """The new leader responds without announcing itself, so the cached route remains suspect."""
    routes, called = Routes(), []
    routes.learn(group=1, term=1, address="hung:1")

    async def call(address, *_):
        called.append(address)
        if address == "hung:1":
            raise Refusal.from_detail("DEADLINE_EXCEEDED", "no answer", None)

    network, cluster = SimpleNamespace(call=call), SimpleNamespace(addresses=lambda _: ("hung:1", "new:1"))
    skipping.run(LeaderCalls(network, cluster, routes, 1).call(Method.EDIT_ROWS, None))
    called.clear()
    skipping.run(LeaderCalls(network, cluster, routes, 1).call(Method.EDIT_ROWS, None))
    assert called == ["new:1"]
